#!/bin/sh
# To be run in this folder. Tells the nodes of this installation to end, and does not wait for them.
program=$(readlink -f ../dolphindb)
for process in /proc/[0-9]*; do
    if [ "$(readlink "$process/exe" 2> /dev/null)" = "$program" ]; then
        kill -15 "${process#/proc/}"
    fi
done
