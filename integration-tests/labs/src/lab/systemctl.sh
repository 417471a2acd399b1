#!/bin/sh
# A service manager for the lab's hosts: as much of `systemctl` as it takes to install Grayfin and to run it, and no
# option that systemd 219 does not know. It brings nothing back by itself.
verb=
unit=
property=
while [ $# -gt 0 ]; do
    case $1 in
        -q | --quiet) ;;
        -p) property=$2; shift ;;
        -*) echo "systemctl: unrecognized option '$1'" >&2; exit 1 ;;
        *) if [ -z "$verb" ]; then verb=$1; else unit=${1%.service}.service; fi ;;
    esac
    shift
done
[ "$verb" = daemon-reload ] && exit 0
for folder in /etc/systemd/system /usr/lib/systemd/system; do
    file=$folder/$unit
    [ ! -e "$file" ] || break
done
if [ ! -e "$file" ]; then
    echo "Unit $unit not found." >&2
    exit 5
fi
mkdir -p /run/started
pid=/run/started/$unit

value() {
    sed -n "s/^$1=//p" "$file" | head -n 1
}

runs() {
    [ -e "$pid" ] && kill -0 "$(cat "$pid")" 2> /dev/null
}

begin() {
    user=$(value User)
    user=${user:-root}
    folder=$(value StateDirectory)
    if [ -n "$folder" ]; then
        mkdir -p "/var/lib/$folder"
        # As systemd does it, and only if the folder is somebody else's.
        [ "$(stat -c %U "/var/lib/$folder")" = "$user" ] || chown -R "$user:" "/var/lib/$folder"
        mode=$(value StateDirectoryMode)
        chmod "${mode:-0755}" "/var/lib/$folder"
    fi
    cd /
    # shellcheck disable=SC2046 # the units' lines have neither quotes nor spaces in their words
    setsid setpriv --reuid "$user" --regid "$user" --init-groups $(value ExecStart) \
        < /dev/null >> "/var/log/$unit.log" 2>&1 &
    echo $! > "$pid"
}

end() {
    runs && kill "$(cat "$pid")"
    while runs; do sleep 0.05; done
    rm -f "$pid"
}

case $verb in
    enable | disable) ;;
    start) runs || begin ;;
    stop) end ;;
    restart) end; begin ;;
    is-active) runs ;;
    show) echo "$property={ path=$(value "$property") ; }" ;;
    *) echo "Unknown operation '$verb'." >&2; exit 1 ;;
esac
