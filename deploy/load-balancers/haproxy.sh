#!/usr/bin/env bash
# The hooks `before_stop`, `admit` and `withdraw` for HAProxy, through its runtime API. `grayfin help load-balancers`
# says how to set it up. Each server in the backend must be named after its node's alias.
#
#   haproxy.sh [--drain SECONDS] API BACKEND...
#
# API is HOST:PORT, or the path of a Unix socket, which needs socat. Separate those of several balancers with commas.
# `before_stop` waits up to SECONDS (30) for clients to leave, and then closes their connections. `withdraw` closes them
# at once. Every hook may run again.
set -euo pipefail

fail() {
    echo "$*" >&2
    exit 1
}

drain=30
if [ "${1:-}" = --drain ]; then
    drain=${2:-}
    shift 2 || true
fi
[[ $# -ge 2 && $drain =~ ^[0-9]+$ ]] || fail "usage: haproxy.sh [--drain SECONDS] API BACKEND..."
IFS=, read -r -a apis <<<"$1"
shift
backends=("$@")

# Sends a command to an API, and prints the response.
call() {
    if [[ $1 = /* ]]; then
        timeout 10 socat -t 10 - "UNIX-CONNECT:$1" <<<"$2"
    else
        # shellcheck disable=SC2016 # The inner shell expands them.
        timeout 10 bash -c 'exec 3<>"/dev/tcp/${1%:*}/${1##*:}" && echo "$2" >&3 && cat <&3' - "$1" "$2"
    fi || fail "HAProxy does not answer at $1"
}

# HAProxy answers a command that has worked with an empty line.
change() {
    local response
    response=$(call "$1" "$2")
    [ -z "$response" ] || fail "HAProxy at $1 refuses \`$2\`: $response"
}

# Prints "BACKEND/SERVER CONNECTIONS" for each server of this host.
servers() {
    call "$1" "show stat" | awk -F, -v backends=" ${backends[*]} " -v nodes=" $aliases " \
        'index(backends, " " $1 " ") && index(nodes, " " $2 " ") { print $1 "/" $2, $5 }'
}

# Runs a command, with @ for the server, on each server of this host. One balancer that is down stops no other.
each_server() {
    local api status=0
    for api in "${apis[@]}"; do
        (
            found=$(servers "$api") || exit
            [ -n "$found" ] || fail "HAProxy at $api has no server named $aliases in: ${backends[*]}"
            while read -r server _; do
                change "$api" "${1//@/$server}" || exit
            done <<<"$found"
        ) || status=1
    done
    return $status
}

connections() {
    local api
    for api in "${apis[@]}"; do servers "$api"; done | awk '{ sum += $2 } END { print sum + 0 }'
}

aliases=$(awk '$1 == "data_node" || $1 == "compute_node" { print $2 }' <<<"${GRAYFIN_NODES:?it is a hook of Grayfin}" | xargs)
[ -n "$aliases" ] || exit 0

case "${GRAYFIN_HOOK:-}" in
    admit)
        each_server "set server @ state ready"
        echo "ready: $aliases"
        ;;
    before_stop)
        each_server "set server @ state drain"
        until=$((SECONDS + drain))
        while [ "$(connections)" != 0 ] && [ $SECONDS -lt $until ]; do sleep 0.2; done
        left=$(connections)
        each_server "set server @ state maint; shutdown sessions server @"
        echo "in maintenance: $aliases; closed connections: $left"
        ;;
    withdraw)
        each_server "set server @ state maint; shutdown sessions server @"
        echo "in maintenance: $aliases"
        ;;
    *) fail "use it for before_stop, admit and withdraw only" ;;
esac
