#!/usr/bin/env bash
# The hooks `before_stop`, `after_drain`, `admit` and `withdraw` for HAProxy, through its runtime API.
# `grayfin help load-balancers` says how to set it up. Each server in a backend must be named after its node's alias.
#
#   haproxy.sh [--drain SECONDS] [--skip ALIASES] [--check ALIASES] API BACKEND...
#
# API is HOST:PORT, or the path of a Unix socket, which needs socat. Separate several, and aliases, with commas.
#
#   --drain   how long `before_stop` waits for clients to leave (30). It closes no connection
#   --skip    the nodes that HAProxy is not meant to know
#   --check   only tests that the hooks would work for these nodes
#
# Every hook may run again. Files `.haproxy-hook-*` in the working directory remember which servers were out before.
set -euo pipefail
export LC_ALL=C

fail() {
    echo "$*" >&2
    exit 1
}

usage="usage: haproxy.sh [--drain SECONDS] [--skip ALIASES] [--check ALIASES] API BACKEND..."
hook=${GRAYFIN_HOOK:-} nodes=${GRAYFIN_NODES:-} serving=${GRAYFIN_SERVING:-yes} drain=30 skip=
while [[ $# -ge 2 && $1 = --* ]]; do
    case $1 in
        --drain) drain=$2 ;;
        --skip) skip=$skip,${2// /} ;;
        --check)
            [ -z "$hook" ] || fail "leave --check out of a hook: it changes nothing"
            hook=check nodes="data_node ${2//,/$'\n'data_node }"
            ;;
        *) fail "$usage" ;;
    esac
    shift 2
done
[[ $# -ge 2 && $drain =~ ^[0-9]+$ ]] || fail "$usage"
[[ $hook =~ ^(before_stop|after_drain|admit|withdraw|check)$ && -n $nodes ]] ||
    fail "use it as the hook before_stop, after_drain, admit or withdraw, or with --check ALIASES"
IFS=, read -r -a apis <<<"$1"
shift
backends=("$@")

aliases=$(awk -v skip="$skip," '$1 ~ /^(data|compute)_node$/ && !index(skip, "," $2 ",") { print $2 }' <<<"$nodes" | xargs)
[ -n "$aliases" ] || exit 0

# Sends a command to $api, and prints the response or the error.
call() {
    if [[ $api = /* ]]; then
        timeout 10 socat -t 10 - "UNIX-CONNECT:$api" <<<"$1"
    else
        # shellcheck disable=SC2016 # The inner shell expands them.
        timeout 10 bash -c 'exec 3<>"/dev/tcp/${1%:*}/${1##*:}" && echo "$2" >&3 && cat <&3' - "$api" "$1"
    fi 2>&1
}

# HAProxy answers a command that has worked with an empty line.
change() {
    local response
    response=$(call "$1") || fail "HAProxy does not answer at $api"
    [ -z "$response" ] || fail "HAProxy at $api refuses \`$1\`: $response"
}

# Reads `show stat`, and prints "BACKEND/SERVER CONNECTIONS STATUS" for each server of this host.
own_servers() {
    awk -F, -v backends=" ${backends[*]} " -v nodes=" $aliases " \
        'index(backends, " " $1 " ") && index(nodes, " " $2 " ") { print $1 "/" $2, $5, $18 }'
}

# A name that matches nothing is probably mistyped.
check_names() {
    local name problem
    for name in "${backends[@]}"; do
        [[ $stats != *$'\n'"$name,BACKEND,"* ]] || continue
        problem="HAProxy at $api has no backend named $name"
        [[ $hook != check && $hook/$serving != before_stop/yes ]] || fail "$problem"
        echo "warning: $problem"
    done
    for name in $aliases; do
        [[ $servers != *"/$name "* ]] || continue
        problem="HAProxy at $api has no server named $name in: ${backends[*]}. If that is meant, add --skip $name"
        [[ $hook != check && -n $servers ]] || fail "$problem"
        echo "warning: $problem"
    done
}

record_file() {
    echo ".haproxy-hook-$(cksum <<<"$*" | tr ' ' -)"
}

# Takes a record's file and its text. A full disk must not keep a host in.
save_record() {
    local new
    if ! { new=$(mktemp "$1.XXXXXX") && echo "$2" >"$new" && mv -T "$new" "$1"; }; then
        rm -f "$new" "$1"
        echo "warning: $PWD/$1 cannot be written"
    fi
}

# A server's record says whether the hooks have it `in` or `out`, and its status before they took it out.
record_take_out() {
    local file record before
    file=$(record_file "$api $server")
    record=$(cat "$file" 2>/dev/null) || record=
    before=${record#* }
    if [[ $status != MAINT && $status != DRAIN ]]; then
        before=UP
    elif [[ $record = in* || -z $record && $hook/$serving = before_stop/yes ]]; then
        before=$status
    fi
    [ "$record" = "out $before" ] || save_record "$file" "out $before"
}

admit_server() {
    local record
    record=$(cat "$(record_file "$api $server")" 2>/dev/null) || record=
    case ${record#* }/$status in
        MAINT/MAINT) echo "warning: $server was in maintenance before, and is left as it is" ;;
        DRAIN/MAINT | DRAIN/DRAIN)
            change "set server $server state drain"
            echo "warning: $server was drained before, and gets no clients"
            ;;
        *)
            # A server that is down does not show that it is drained.
            change "set server $server state ready"
            [[ $status != MAINT && $status != DRAIN* ]] || echo "$api: $server is ready"
            ;;
    esac
    [[ $record != out* ]] || save_record "$(record_file "$api $server")" "in ${record#* }"
}

# Does the hook's work at $api, whose `show stat` is in $stats. It runs in a subshell, and exits if it fails.
run_hook() {
    servers=$(own_servers <<<"$stats")
    check_names
    if [ "$hook" = check ]; then
        # No backend has this name.
        [[ $(call "set server ?/? state ready") != *denied* ]] || fail "HAProxy at $api needs \`level admin\`"
        awk -v api="$api" '{ print api ": the hooks would change " $1 ", which is " $3 }' <<<"$servers"
        return
    fi
    rm -f "$(record_file "$api")"
    while read -r server connections status; do
        [ "$hook" = admit ] || record_take_out
        case $hook/$status/$connections in
            admit/*) admit_server ;;
            before_stop/MAINT/* | before_stop/DRAIN/* | */MAINT/0) ;;
            before_stop/*)
                change "set server $server state drain"
                echo "$api: $server is drained"
                ;;
            *)
                change "set server $server state maint; shutdown sessions server $server"
                echo "$api: $server is in maintenance; closed connections: $connections"
                ;;
        esac
    done <<<"$servers"
}

# One balancer that is down stops no other.
code=0 reached=()
for api in "${apis[@]}"; do
    if stats=$(call "show stat"); then
        reached+=("$api")
        (run_hook) || code=1
    elif [[ $serving = no && $hook != admit ]]; then
        echo "warning: HAProxy does not answer at $api, but this host serves nobody"
        save_record "$(record_file "$api")" skipped
    elif [[ $hook = admit && -e $(record_file "$api") ]]; then
        echo "warning: HAProxy at $api has not answered since the repair began. When it does, see that it has this host"
    elif [[ $hook = admit && $stats =~ connect.*(Connection\ refused|No\ such\ file) ]]; then
        echo "warning: HAProxy does not run at $api. It will start with every server, unless it has a state file"
    else
        echo "HAProxy does not answer at $api${stats:+: ${stats##*: }}" >&2
        code=1
    fi
done
[[ $hook != admit || ${#reached[@]} != 0 ]] || fail "no HAProxy has taken this host"

count_connections() {
    for api in "${reached[@]}"; do call "show stat" || true; done | own_servers | awk '{ sum += $2 } END { print sum + 0 }'
}

if [[ $hook/$serving = before_stop/yes && $code = 0 ]]; then
    until=$((SECONDS + 10#$drain))
    while [[ $SECONDS -lt $until && $(count_connections) != 0 ]]; do sleep 0.2; done
fi
exit $code
