#!/usr/bin/env bash
# The hooks `before_stop`, `admit` and `withdraw` for nginx (`stream`). `grayfin help load-balancers` says how to set it up.
#
#   nginx.sh [--drain SECONDS] [--skip ALIASES] [--check SITES] [--ssh DESTINATION] FILE PID_FILE [NGINX...]
#
# FILE has the lines `server ADDRESS:PORT ...;` of the upstream, with the addresses that DolphinDB's cluster uses. The
# script marks those of this host `down`, or clears its own marks, and reloads nginx if that has changed the file. NGINX
# is the command that may reload it, by default `nginx`. Separate several aliases or sites with commas.
#
#   --drain   how long `before_stop` waits for the connections from before its reload to end (0)
#   --skip    the nodes that nginx is not meant to know
#   --check   only tests that the hooks would work for these nodes, each as ADDRESS:PORT
#   --ssh     all this happens on another machine, which needs no copy of the script
#
# nginx cannot close the connections to one server: they end when the node stops. Every hook may run again.
set -euo pipefail
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

fail() {
    echo "$*" >&2
    exit 1
}

usage="usage: nginx.sh [--drain SECONDS] [--skip ALIASES] [--check SITES] [--ssh DESTINATION] FILE PID_FILE [NGINX...]"
hook=${GRAYFIN_HOOK:-} nodes=${GRAYFIN_NODES:-} serving=${GRAYFIN_SERVING:-yes} drain=0 skip='' destination=
while [[ $# -ge 2 && $1 = --* ]]; do
    case $1 in
        --drain) drain=$2 ;;
        --skip) skip=$skip,${2// /} ;;
        --check)
            [ -z "$hook" ] || fail "leave --check out of a hook: it changes nothing"
            hook=check nodes=$(tr , '\n' <<<"$2" | sed 's/:\([0-9]*\)$/ \1/; s/^/data_node ALIAS /')
            ;;
        --ssh) destination=$2 ;;
        *) fail "$usage" ;;
    esac
    shift 2
done
[[ $# -ge 2 && $drain =~ ^[0-9]+$ ]] || fail "$usage"
[[ $hook =~ ^(before_stop|after_drain|admit|withdraw|check)$ && -n $nodes ]] ||
    fail "use it as the hook before_stop, admit or withdraw, or with --check SITES"
nodes=$(awk -v skip="$skip," '$1 ~ /^(data|compute)_node$/ && !index(skip, "," $2 ",")' <<<"$nodes")
[[ -n $nodes && $hook != after_drain ]] || exit 0

if [ -n "$destination" ]; then
    code=0
    # The arguments go with the script, so the other side's login shell has nothing to unquote.
    {
        printf 'export GRAYFIN_HOOK=%q GRAYFIN_NODES=%q GRAYFIN_SERVING=%q\nset --' "$hook" "$nodes" "$serving"
        printf ' %q' --drain "$drain" "$@"
        printf '\n{\n%s\n} </dev/null\n' "$(cat "$0")"
    } | ssh -o BatchMode=yes -o ConnectTimeout=10 "$destination" bash -s || code=$?
    [[ $code = 255 && $hook/$serving = before_stop/no ]] || exit $code
    echo "warning: $destination cannot be reached, but this host serves nobody"
    exit
fi

file=$1 pid_file=$2
shift 2
[ $# != 0 ] || set -- nginx
command -v "$1" >/dev/null || fail "$1 is in no directory of $PATH"
[[ -r $file && -w $(dirname "$file") ]] || fail "$(id -un) must be able to read $file, and to write its directory"

sites='' problems=
while read -r _ alias address port; do
    if awk -v site="$address:$port" '{ sub(/;.*/, "") } $1 == "server" && $2 == site { found = 1 } END { exit !found }' "$file"; then
        sites="$sites $address:$port"
    else
        problems="$problems${problems:+; }$file has no line \`server $address:$port\`. If that is meant, add --skip $alias"
    fi
done <<<"$nodes"
[[ -z $problems || $hook != check && -n $sites ]] || fail "$problems"
[ -z "$problems" ] || echo "warning: $problems"

workers() {
    [ -s "$pid_file" ] && pgrep -d, -P "$(cat "$pid_file")" -f 'worker process'
}

if [ "$hook" = check ]; then
    workers >/dev/null || fail "no nginx runs with $pid_file"
    config=$("$@" -q -T) || fail "\`$* -T\` has failed"
    is_included=
    while IFS= read -r included; do
        if [ "$included" -ef "$file" ]; then is_included=yes; fi
    done < <(sed -n 's/^# configuration file \(.*\):$/\1/p' <<<"$config")
    [ -n "$is_included" ] || fail "nginx does not include $file, so the hooks would change nothing. \`$* -T\` lists its files"
    if grep -q '^[[:space:]]*worker_shutdown_timeout' <<<"$config"; then
        echo "warning: worker_shutdown_timeout cuts the queries on all hosts after each reload"
    fi
    echo "the hooks would change:$sites"
    exit
fi

# The hooks of two hosts may run at once.
exec 9>>"$file.lock"
flock -w 30 9 || fail "another hook holds $file.lock"

# The comment tells its marks from those of an administrator.
report=$(awk -v sites="$sites " -v hook="$hook" -v new="$file.new" -v own=" down; # by Grayfin" '
    $1 == "server" {
        site = $2
        sub(/;.*/, "", site)
        is_down = $0 ~ /^[^;]*[ \t]down[ \t;]/
        if (!index(sites, " " site " ")) {
        } else if (hook != "admit") {
            if (!is_down && sub(/;/, own)) print "marked down: " site
        } else if (sub(own, ";")) {
            print "marked up: " site
        } else if (is_down) {
            print "warning: " site " was down before, and is left as it is"
        }
    }
    { print > new }' "$file")
if [[ $report = *marked* ]]; then
    # It outlasts a hook that ends between the change and the reload.
    touch "$file.reload"
    chmod --reference="$file" "$file.new"
    mv "$file.new" "$file"
fi
rm -f "$file.new"
[ -z "$report" ] || echo "$report"
[ -e "$file.reload" ] || exit 0

if ! old=$(workers); then
    [[ $hook = admit || $serving = no ]] || fail "no nginx runs with $pid_file"
    echo "warning: no nginx runs with $pid_file. It will read $file when it starts"
    exit
fi
"$@" -s reload 9>&- || fail "\`$* -s reload\` has failed"

old_workers() {
    ps -o args= -p "$old" | grep 'worker process' || true
}

# A reload only sends a signal. It has worked when no old worker accepts connections any more.
until=$((SECONDS + 10))
while [ -n "$(old_workers | sed '/shutting down/d')" ]; do
    [ $SECONDS -lt $until ] || fail "nginx has not reloaded: see its error log"
    sleep 0.1
done
rm "$file.reload"
exec 9>&-
echo "reloaded nginx"

until=$((SECONDS + 10#$drain))
while [[ $hook = before_stop && $SECONDS -lt $until && -n $(old_workers) ]]; do sleep 0.2; done
