"""Runs a shell's command on a host of the lab, as the lab does it: the host's first process is asked.

Arguments: the host's folder, root's home there, the command.
"""

import json
import os
import socket
import sys

machine, home, command = sys.argv[1:]
# Nothing runs on a host whose system folders are those of the machine below.
command = "test -e /run/started || exit 99; " + command
environment = {**os.environ, "HOME": home, "TMPDIR": home}
run = {"argv": ["sh", "-c", command], "cwd": home, "env": environment, "user": None}
# The path of a socket holds 107 bytes only.
os.chdir(machine)
with socket.socket(socket.AF_UNIX) as line:
    line.connect("init.sock")
    line.sendall(json.dumps({"Run": {"command": run, "limit_ms": 300_000}}).encode() + b"\n")
    done = json.loads(line.makefile(encoding="utf-8").readline())["Finished"]
sys.stdout.write(done["output"])
sys.exit(98 if done["code"] is None else done["code"])
