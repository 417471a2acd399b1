# A site that was set up by hand before there were packages, with the units and files in `by_hand`: it works with
# today's programs as it is, and a package that is installed over it changes none of its files. Run by the test of the
# packages.
set -e
say() { echo "== $*"; }
ip link set lo up
mkdir -p /etc/grayfin /etc/systemd/system /srv/grayfin/bin /var/lib/grayfin/packages /opt/ddb/server/clusterDemo
# The first disk is small.
ln -s /srv/grayfin /opt/grayfin
cp files/opt/grayfin/bin/* /opt/grayfin/bin/
useradd --system grayfin
install -m 0644 by_hand/*.service /etc/systemd/system/
cd /etc/grayfin
grayfin=/opt/grayfin/bin/grayfin
$grayfin pki init --dir /root/pki
$grayfin pki issue --dir /root/pki --out coordinator1 coordinator 1
$grayfin pki issue --dir /root/pki --out agent agent db1
$grayfin pki issue --dir /root/pki --out /root/ann operator ann
cp /root/pki/ca.pem .
chown grayfin coordinator1.key
cp /root/by_hand/*.toml .
sed -i 's/coordinator1\.example/127.0.0.1/' ./*.toml
printf '[probe]\nuser = "a"\npassword = "b"\n[operate]\nuser = "a"\npassword = "b"\n' > credentials.toml
chmod 0600 credentials.toml
find /etc/grayfin /etc/systemd/system -name '*.toml' -o -name 'grayfin-*.service' | sort | xargs cksum > /root/before

export GRAYFIN_COORDINATORS=127.0.0.1:7430 GRAYFIN_CA=/etc/grayfin/ca.pem
export GRAYFIN_CERT=/root/ann.pem GRAYFIN_KEY=/root/ann.key
# Waits until the host agent is there, as `grayfin hosts` shows it.
connected() {
    for _ in $(seq 100); do
        if $grayfin hosts > /root/hosts 2>&1 && grep '^db1 ' /root/hosts | grep -qv 'not connected'; then return; fi
        sleep 0.2
    done
    cat /root/hosts /var/log/grayfin-*.log >&2
    return 1
}
systemctl start grayfin-agent
systemctl start grayfin-coordinator
connected
say "it works as it is"
cd /root
sh install.sh | tee said
grep 'restarted grayfin-agent grayfin-coordinator' said
connected
say "it works with a package over it"
cut -d ' ' -f 3 before | xargs cksum | cmp - before
[ "$(stat -c %U /var/lib/grayfin/coordinator)" = grayfin ]
grayfin-agent check-config
grayfin setup | tee said
grep 'Nothing was changed' said
grayfin-agent join 127.0.0.1:7430 | tee said
grep 'Nothing was changed' said
say "a host agent without a service is not forgotten"
systemctl stop grayfin-agent
setsid grayfin-agent run > by_itself 2>&1 < /dev/null &
own=$!
cp /opt/grayfin/bin/grayfin-agent older
echo older >> older
mv older /opt/grayfin/bin/grayfin-agent
sh install.sh | tee said
grep "process $own (root) is still the older host agent" said
if sh install.sh --uninstall > said 2>&1; then exit 1; fi
grep "process $own (root). End it" said
say "a coordinator that others need is not removed without a word"
kill "$own"
# As if the host agent were on another server.
mv /etc/grayfin/agent.toml agent.toml
while kill -0 "$own" 2> /dev/null; do sleep 0.1; done
needs='This server has the only coordinator of 1 other host: db1.'
if echo no | script --quiet --return --command 'sh install.sh --uninstall' /dev/null > said; then exit 1; fi
cat said
grep "$needs" said
grep 'nothing was removed' said
systemctl is-active grayfin-coordinator
# Nobody can be asked there.
sh install.sh --uninstall 2>&1 | tee said
grep "$needs" said
grep '~/.config/grayfin' said
sh install.sh | tee said
start='sudo systemctl enable grayfin-coordinator; sudo systemctl start grayfin-coordinator'
grep 'grayfin-coordinator is set up, and does not run' said
grep "$start" said
say "all is well"
