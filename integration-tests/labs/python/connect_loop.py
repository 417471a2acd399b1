"""Opens a new connection, runs one query and closes it, until standard input ends.

Usage: connect_loop.py PORT SCRIPT. Prints `ok ALIAS` or `failed ALIAS` for each round; `-` stands for an unknown node.
"""

import importlib
import select
import sys


def main() -> None:
    client = importlib.import_module("dolphindb")
    port, script = int(sys.argv[1]), sys.argv[2]
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        session, alias, outcome = client.Session(), "-", "failed"
        try:
            if session.connect("127.0.0.1", port, "admin", "123456"):
                alias = session.run("getNodeAlias()")
                session.run(script)
                outcome = "ok"
        except RuntimeError as error:
            print(error, file=sys.stderr)
        session.close()
        print(outcome, alias, flush=True)


if __name__ == "__main__":
    main()
