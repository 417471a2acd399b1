#!/bin/sh
# Stands in for the service manager's command in tests. A unit is a file of properties in `units`
# beside this script; `Local=yes` marks one whose file lies where masking cannot work. `Local=old` says so
# in the words of CentOS 7.2, `Local=7.9` in those of 7.3 to 7.9. The verbs in `Refuses=` fail; those in
# `Grumbles=` do their work, and fail then.
# A unit with `ExecStart=` has that run in the background when it is started, one with `Fails=yes` fails then.
# Those in `RequiredBy=` stop with it.
set -eu
here=$(dirname "$0")
verb=$1
shift
for unit; do :; done
file=$here/units/$unit
echo "$verb $unit" >> "$here/calls"
if [ ! -e "$file" ]; then
    if [ "$verb" = show ]; then
        printf 'Id=%s\nLoadState=not-found\nActiveState=inactive\nMainPID=0\n' "$unit"
        exit 0
    fi
    echo "Unit $unit not found." >&2
    exit 5
fi

get() { sed -n "s/^$1=//p" "$file"; }
set_to() {
    grep -v "^$1=" "$file" > "$file.new" || :
    echo "$1=$2" >> "$file.new"
    mv "$file.new" "$file"
}
fail_if() {
    case " $(get "$1") " in *" $verb "*) echo "Failed to execute operation: Access denied" >&2; exit 1 ;; esac
}

fail_if Refuses
case $verb in
    show) echo "Id=$unit"; cat "$file" ;;
    mask)
        if [ "$(get Local)" = yes ]; then
            echo "Failed to mask unit: File '/etc/systemd/system/$unit' already exists." >&2
            exit 1
        elif [ "$(get Local)" = old ]; then
            echo "Failed to execute operation: File exists" >&2
            exit 1
        elif [ "$(get Local)" = 7.9 ]; then
            echo "Failed to execute operation: Invalid argument" >&2
            exit 1
        fi
        [ "$(get UnitFileState)" = masked ] || set_to WasFileState "$(get UnitFileState)"
        set_to UnitFileState masked
        set_to LoadState masked
        ;;
    unmask)
        set_to UnitFileState "$(get WasFileState)"
        set_to LoadState loaded
        ;;
    enable) set_to UnitFileState enabled ;;
    disable) set_to UnitFileState disabled ;;
    stop)
        set_to ActiveState inactive
        set_to MainPID 0
        for other in $(get RequiredBy); do sh "$0" stop "$other"; done
        ;;
    reset-failed) ;;
    start)
        if [ "$(get LoadState)" = masked ]; then
            echo "Failed to start $unit: Unit $unit is masked." >&2
            exit 1
        fi
        start=$(get ExecStart)
        if [ -n "$start" ]; then
            sh -c "$start" > /dev/null 2>&1 < /dev/null &
        fi
        if [ "$(get Fails)" = yes ]; then set_to ActiveState failed; else set_to ActiveState active; fi
        ;;
    *) echo "Unknown command verb $verb." >&2; exit 1 ;;
esac
fail_if Grumbles
