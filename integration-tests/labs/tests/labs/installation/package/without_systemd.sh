# A coordinator on a server without systemd: started, killed, upgraded, removed. Run by the test of the packages.
set -e
say() { echo "== $*"; }
# Waits until a coordinator runs that is not the one with this number, and prints its own.
other_than() {
    for _ in $(seq 100); do
        now=$(pgrep -u grayfin -x grayfin | head -n 1 || true)
        if [ -n "$now" ] && [ "$now" != "$1" ]; then
            echo "$now"
            return
        fi
        sleep 0.2
    done
    cat /var/log/grayfin-coordinator.log >&2
    return 1
}
rm -rf /run/systemd/system
ip link set lo up
sh install.sh
service=/etc/init.d/grayfin-coordinator
$service start | grep 'not set up yet'

cd /etc/grayfin
grayfin pki init --dir /root/pki
grayfin pki issue --dir /root/pki --out c1 coordinator 1
cp /root/pki/ca.pem .
chown grayfin c1.key c1.pem ca.pem
cat > coordinator.toml <<END
id = 1
state_dir = "/var/lib/grayfin/coordinator"
listen = "127.0.0.1:7430"
[tls]
ca = "ca.pem"
cert = "c1.pem"
key = "c1.key"
END
$service start
first=$(other_than 0)
$service status
$service start | grep 'runs already'
say "killed, it comes back"
kill -9 "$first"
second=$(other_than "$first")
say "the same package once more does not restart it"
cd /root
sh install.sh | tee said
grep -q 'as it was before' said
[ "$(other_than 0)" = "$second" ]
say "an upgrade restarts it"
cp /opt/grayfin/bin/grayfin older
echo older >> older
mv older /opt/grayfin/bin/grayfin
sh install.sh | tee said
grep -q 'restarted grayfin-coordinator' said
third=$(other_than "$second")
say "removed, it is gone"
sh install.sh --uninstall
if kill -0 "$third" 2> /dev/null || pgrep -x grayfin; then exit 1; fi
[ ! -e $service ]
[ -e /var/lib/grayfin/coordinator ]
say "installed again, it says how it is started"
sh install.sh | grep "sudo $service start"
say "all is well"
