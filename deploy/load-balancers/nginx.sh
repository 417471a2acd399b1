#!/usr/bin/env bash
# The hooks `before_stop`, `admit` and `withdraw` for nginx (`stream`). `grayfin help load-balancers` says how to set it up.
#
#   nginx.sh [--drain SECONDS] [--ssh DESTINATION] FILE PID_FILE [NGINX...]
#
# FILE has the lines `server ADDRESS:PORT ...;` of the upstream, with the addresses that DolphinDB's cluster uses. The
# script marks those of this host `down`, or clears the mark, and reloads nginx. NGINX is the command that may do that,
# by default `nginx`. With --ssh all this happens on another machine, which needs no copy of the script.
#
# Connections stay with the workers from before a reload, until `worker_shutdown_timeout` closes them. `before_stop` waits
# up to SECONDS (40) for that. Every hook may run again.
set -euo pipefail

fail() {
    echo "$*" >&2
    exit 1
}

usage="usage: nginx.sh [--drain SECONDS] [--ssh DESTINATION] FILE PID_FILE [NGINX...]"
drain=40 destination=
while [[ $# -ge 2 && $1 = --* ]]; do
    case $1 in
        --drain) drain=$2 ;;
        --ssh) destination=$2 ;;
        *) fail "$usage" ;;
    esac
    shift 2
done
[[ $# -ge 2 && $drain =~ ^[0-9]+$ ]] || fail "$usage"
: "${GRAYFIN_NODES:?it is a hook of Grayfin}"
case "${GRAYFIN_HOOK:-}" in
    admit) mark= ;;
    before_stop | withdraw) mark=" down" ;;
    *) fail "use it for before_stop, admit and withdraw only" ;;
esac

if [ -n "$destination" ]; then
    # The arguments go with the script, so the other side's login shell has nothing to unquote.
    {
        printf 'export GRAYFIN_HOOK=%q GRAYFIN_NODES=%q\nset --' "$GRAYFIN_HOOK" "$GRAYFIN_NODES"
        printf ' %q' --drain "$drain" "$@"
        printf '\n{\n%s\n} </dev/null\n' "$(cat "$0")"
    } | ssh -o BatchMode=yes -o ConnectTimeout=10 "$destination" bash -s
    exit
fi

file=$1 pid_file=$2
shift 2
[ $# != 0 ] || set -- nginx
sites=$(awk '$1 == "data_node" || $1 == "compute_node" { print $3 ":" $4 }' <<<"$GRAYFIN_NODES" | xargs)
[ -n "$sites" ] || exit 0

# The hooks of two hosts may run at once.
exec 9>>"$file.lock"
flock -w 30 9 || fail "another hook holds $file.lock"

awk -v sites=" $sites " -v mark="$mark" '
    $1 == "server" {
        site = $2
        sub(/;.*/, "", site)
        if (index(sites, " " site " ")) {
            end = index($0, ";")
            line = substr($0, 1, end - 1) " "
            sub(/[ \t]+down[ \t]/, " ", line)
            sub(/[ \t]+$/, "", line)
            $0 = line mark substr($0, end)
            found = 1
        }
    }
    { print }
    END { exit !found }' "$file" >"$file.new" || fail "$file has no line \`server ADDRESS:PORT\` for: $sites"
chmod --reference="$file" "$file.new"
mv "$file.new" "$file"

master=$(cat "$pid_file")
old=$(pgrep -d, -P "$master" -f 'worker process') || fail "nginx, process $master, has no workers"
"$@" -s reload 9>&-

old_workers() {
    ps -o args= -p "$old" | grep 'worker process' || true
}

# A reload only sends a signal. It has worked when no old worker accepts connections any more.
until=$((SECONDS + 10))
while [ -n "$(old_workers | sed '/shutting down/d')" ]; do
    [ $SECONDS -lt $until ] || fail "nginx has not reloaded: see its error log"
    sleep 0.1
done
exec 9>&-

until=$((SECONDS + drain))
while [[ $GRAYFIN_HOOK = before_stop && -n $(old_workers) && $SECONDS -lt $until ]]; do sleep 0.2; done
if [[ $GRAYFIN_HOOK = before_stop && -n $(old_workers) ]]; then
    echo "older connections are still open after $drain s: see worker_shutdown_timeout"
fi
echo "marked${mark:- up}: $sites"
