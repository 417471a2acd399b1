#!/bin/bash
# Boots a machine that is made of this one's systemd, runs one test in it as the host agent's service, and shuts it
# down. Prints its console. See reboot.rs.
set -euo pipefail
work=$1 tests=$2 agent=$3 name=$4 unit=$5
root=$work/root
units=$root/etc/systemd/system
mkdir -p "$root"/{usr/{bin,sbin,lib/systemd/system,lib64},dev,proc,sys,run,tmp,opt/dolphindb} "$units"
for folder in bin sbin lib lib64; do ln -s "usr/$folder" "$root/$folder"; done

take() {
    for file in "$1" $(ldd "$1" | grep -o '/[^ ]*'); do
        [ -e "$root$file" ] || install -D "$file" "$root$file"
    done
}
for program in sh bash busctl cat dbus-daemon grep mount nohup rm sleep systemctl tee umount; do take "/usr/bin/$program"; done
for program in /usr/lib/systemd/systemd{,-shutdown,-executor}; do [ ! -e "$program" ] || take "$program"; done
for program in "$tests" "$agent"; do take "$program" && strip "$root$program"; done
cp /usr/lib/systemd/system/{*.target,systemd-poweroff.service} "$root/usr/lib/systemd/system"
cp /etc/os-release "$root/etc"
cp "$unit" "$units"
echo 'root:x:0:0::/:/bin/sh' > "$root/etc/passwd"
echo 'root:x:0:' > "$root/etc/group"
touch "$root/etc/machine-id" "$root/emulated"

put() { mkdir -p "$(dirname "$1")" && printf '%s\n' "${@:2}" > "$1"; }
put "$root/etc/bus.conf" '<busconfig><type>system</type><listen>systemd:</listen><auth>EXTERNAL</auth>' \
    '<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>'
put "$units/dbus.socket" '[Socket]' ListenStream=/run/dbus/system_bus_socket
put "$units/dbus.service" '[Unit]' Requires=dbus.socket '[Service]' 'ExecStart=/usr/bin/dbus-daemon --config-file=/etc/bus.conf --address=systemd: --nofork --systemd-activation'
# As one with `nofail`: no target waits for it.
put "$units/opt-dolphindb.mount" '[Unit]' DefaultDependencies=no Conflicts=umount.target Before=umount.target \
    '[Mount]' What=none Where=/opt/dolphindb Type=tmpfs LazyUnmount=yes
put "$units/network.service" '[Unit]' Wants=network.target Before=network.target '[Service]' Type=oneshot RemainAfterExit=yes \
    StandardOutput=tty 'ExecStart=/bin/sh -c ": > /network"' 'ExecStop=/bin/bash /look network'
put "$units/watcher.service" '[Unit]' DefaultDependencies=no '[Service]' StandardOutput=tty 'ExecStart=/bin/bash /look watch'
idles() { put "$units/$1.service" '[Unit]' "$2" '[Service]' 'ExecStart=/bin/sleep infinity'; }
idles db ''
idles feed Requires=db.service
idles idle Requires=db.service
idles bound BindsTo=db.service
idles 'part\x2dof' PartOf=feed.service
others='dbus.socket dbus.service opt-dolphindb.mount network.service watcher.service db.service feed.service bound.service part\x2dof.service'
put "$units/grayfin-agent.service.d/test.conf" '[Unit]' "Wants=$others" "After=$others" '[Service]' Restart=no \
    StandardOutput=tty Environment=TMPDIR=/opt/dolphindb ExecStart= "ExecStart=$tests --ignored --exact $name" \
    'ExecStopPost=/usr/bin/systemctl --no-block start poweroff.target'
cat > "$root/look" <<'LOOK'
running() {
    for node in ctl43 agent43 node43; do
        grep -qsE "run-node.sh.[a-z]+.$node" /proc/[0-9]*/cmdline -a && echo -n " $node"
    done
}
look() { echo "seen: $1; running:$(running); $([ -e /network ] && echo network up); $([ -e /nodes/fifo ] && echo volume mounted)"; }
if [ "$1" = network ]; then
    echo "seen: the network goes down; running:$(running)"
    exec rm /network
fi
until [ -e /nodes/ending-node43 ]; do sleep 1; done
look 'told to end'
sleep 150
look '150 s later'
rm /nodes/slow-node43
LOOK

(cd "$root" && find . | cpio --quiet -o -H newc) > "$work/root.cpio"
# The kernel's check of its timer panics where the emulator is short of processor time.
timeout 1200 qemu-system-x86_64 -m 1536 -smp 2 -nographic -no-reboot -nic none -kernel "$GRAYFIN_KERNEL" -initrd "$work/root.cpio" \
    -append 'console=ttyS0 quiet no_timer_check panic=-1 rdinit=/usr/lib/systemd/systemd systemd.unit=grayfin-agent.service' < /dev/null
