#!/bin/sh
# Stand-in package: asks the controllers of this user to end, and does not wait.
ps -e -ww -o ruser:32= -o pid= -o ppid= -o args= | grep "mode controller" | grep -v grep | grep $USER | awk '{print $2}' | xargs kill -TERM
