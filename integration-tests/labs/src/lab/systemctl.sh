#!/bin/sh
# A service manager for the lab's hosts: as much of `systemctl` as it takes to run Grayfin and DolphinDB. It answers as
# that of CentOS 7.9 does, and knows no later option. Only units of `Type=forking` are supervised and restarted.
# Each call that changes something is noted in /run/started/calls, with its exit code.
# If `etc/systemd/system` is beside this script, all paths are below that directory.
# The cases of agent/tests/it/service_manager.rs compare it with a real systemd.
root=${0%/*}
[ -d "$root/etc/systemd/system" ] || root=
started=$root/run/started
own=$root/etc/systemd/system
wants=$own/multi-user.target.wants
verb=
unit=
properties=
while [ $# -gt 0 ]; do
    case $1 in
        -q | --quiet | --) ;;
        -p) properties=$2; shift ;;
        --property=*) properties=${1#*=} ;;
        -*) echo "systemctl: unrecognized option '$1'" >&2; exit 1 ;;
        *) if [ -z "$verb" ]; then verb=$1; else unit=${1%.service}.service; fi ;;
    esac
    shift
done
[ "$verb" = daemon-reload ] && exit 0
mkdir -p "$started" "$root/var/log"

# Finds the file of $unit, and whether it is loaded, masked or not found.
load() {
    pid=$started/$unit
    for folder in "$own" "$root/usr/lib/systemd/system"; do
        file=$folder/$unit
        [ ! -e "$file" ] || break
    done
    state=loaded
    [ "$(readlink "$file")" != /dev/null ] || state=masked
    [ -e "$file" ] || state=not-found file=/dev/null
}

value() {
    sed -n "s/^$1=//p" "$file" | head -n 1
}

is_alive() {
    grep -qs '^State:.[^Z]' "/proc/$1/status"
}

# Without a main process, which is 0, a unit runs until its supervisor has ended it.
runs() {
    main=$(cat "$pid" 2> /dev/null) && { [ "$main" = 0 ] || is_alive "$main"; }
}

# An inherited variable stands in for the unit's control group.
group() {
    echo "STANDIN_UNIT=$(stat -c %d:%i "$started")/$unit"
}

members() {
    grep -lsxzF "$(group)" /proc/[0-9]*/environ | cut -d / -f 3
}

# A process has no environment for a moment when it starts another program.
has_members() {
    [ -n "$(members)" ] || { sleep 0.2 && [ -n "$(members)" ]; }
}

# The only member without a parent in the unit, or else 0.
guess_main() {
    all=$(members)
    daemons=$(for member in $all; do
        echo "$all" | grep -qx "$(sed -n 's/^PPid:.//p' "/proc/$member/status")" || echo "$member"
    done)
    if [ "$(echo "$daemons" | wc -w)" = 1 ]; then echo "$daemons"; else echo 0; fi
}

fail() {
    echo "$*" >&2
    exit 1
}

property() {
    case $1 in
        Id) echo "$unit" ;;
        LoadState) echo "$state" ;;
        ActiveState) if runs; then echo active; else echo inactive; fi ;;
        MainPID) if runs; then cat "$pid"; else echo 0; fi ;;
        UnitFileState)
            if [ "$state" = masked ]; then echo masked
            elif [ -L "$wants/$unit" ]; then echo enabled
            elif [ "$state" = loaded ]; then echo disabled
            fi
            ;;
        FragmentPath) [ "$state" != loaded ] || echo "${file#"$root"}" ;;
        KillMode) value KillMode | grep . || echo control-group ;;
        Restart) value Restart | grep . || echo no ;;
        ControlGroup) [ -z "$(members)" ] || echo / ;;
        ExecStart | ExecStop) value "$1" | sed 's/\([^ ]*\).*/{ path=\1 ; argv[]=& ; ignore_errors=no }/' ;;
        *) value "$1" ;;
    esac
}

show() {
    for name in $(echo "$properties" | tr , ' '); do echo "$name=$(property "$name")"; done
}

begin() {
    [ "$state" != masked ] || fail "Failed to start $unit: Unit is masked."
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
    folder=$(value WorkingDirectory)
    cd "${folder:-/}" || exit 1
    account="setpriv --reuid $user --regid $(id -g "$user") --init-groups"
    [ "$(id -u)" = 0 ] || account=
    # shellcheck disable=SC2046,SC2086 # the units' lines have neither quotes nor spaces in their words
    env "$(group)" setsid $account $(value ExecStart) < /dev/null >> "$root/var/log/$unit.log" 2>&1 &
    if [ "$(value Type)" != forking ]; then
        echo $! > "$pid"
        return
    fi
    run=$!
    wait "$run"
    sleep 0.2
    guess_main > "$pid"
    : > "$pid.supervised.$run"
    (exec < /dev/null > /dev/null 2>&1 && supervise "$pid.supervised.$run") &
}

# Ends the unit once its main process has exited, or without one its last process. `stop` removes the file $1.
supervise() {
    while [ -e "$1" ] && runs && { [ "$main" != 0 ] || has_members; }; do sleep 0.1; done
    [ -e "$1" ] || return
    load
    end
    [ "$(value Restart)" = always ] || return
    sleep "$(value RestartSec | grep . || echo 0.1)"
    rm "$1" && load && begin
}

# What `KillMode` lets a stop signal.
targets() {
    if runs && [ "$main" != 0 ]; then echo "$main"; fi
    [ "$(value KillMode)" = process ] || members
}

run_command() {
    (cd "$(value WorkingDirectory | grep . || echo /)" && sh -c "$(value "$1")")
}

end() {
    [ -e "$pid" ] || return 0
    run_command ExecStop
    timeout=$(value TimeoutStopSec | grep . || sed -n 's/^DefaultTimeoutStopSec=//p' "$own.conf" 2> /dev/null)
    deadline=$(date -d "${timeout:-90} seconds" +%s%N)
    targets | xargs -r kill 2> /dev/null
    while [ -n "$(targets)" ] && [ "$(date +%s%N)" -lt "$deadline" ]; do sleep 0.05; done
    [ "$(value SendSIGKILL)" = no ] || targets | xargs -r kill -KILL 2> /dev/null
    run_command ExecStopPost
    rm -f "$pid"
}

mask() {
    [ "$state" != masked ] || return 0
    # From 7.3 on it reads the file that is in the way as a link, and passes that error on.
    [ -L "$own/$unit" ] || [ ! -e "$own/$unit" ] || fail "Failed to execute operation: Invalid argument"
    ln -s /dev/null "$own/$unit" 2> /dev/null || fail "Failed to execute operation: File exists"
}

if [ "$verb $unit" = 'show *.service' ]; then
    for known in "$started"/*.service; do
        unit=${known##*/}
        load
        if runs; then show && echo; fi
    done
    exit 0
fi
load
case $verb in
    show) show; exit ;;
    is-active) runs; exit ;;
esac
trap 'echo "$verb $unit: $?" >> "$started/calls"' EXIT
if [ "$state" = not-found ]; then
    echo "Unit $unit not found." >&2
    exit 5
fi
case $verb in
    enable) mkdir -p "$wants" && ln -sf "$file" "$wants/$unit" ;;
    disable) rm -f "$wants/$unit" ;;
    mask) mask ;;
    unmask) [ "$state" != masked ] || rm "$own/$unit" ;;
    start) runs || begin ;;
    stop) rm -f "$pid".supervised.*; end ;;
    restart) rm -f "$pid".supervised.*; end; begin ;;
    reset-failed) ;;
    *) fail "Unknown operation '$verb'." ;;
esac
