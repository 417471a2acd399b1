#!/usr/bin/env python3
# It also runs on Python 3.6, which CentOS 7 has.
# ruff: noqa: UP006, UP035, UP045
"""A site check: runs your query through each node. Needs the vendor's client: `pip install dolphindb`.

It halts if the query fails through a new node and works through an old one, or if no old node is left and it works
through another new one. If it fails elsewhere too, it waits.
"""

import argparse
import os
import sys
from typing import Dict, List, Optional

import dolphindb  # type: ignore

PASS, WAIT, HALT = 0, 1, 100


def run_query(site: str, login: List[str], query: str) -> Optional[str]:
    """Returns the error, if any. Without high availability, so that no other node answers instead."""
    host, port = site.rsplit(":", 1)
    session = dolphindb.session()
    try:
        if not session.connect(host, int(port), *login):
            return "no connection"
        session.run(query)
    except RuntimeError as error:
        return str(error)[-200:]
    finally:
        session.close()
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--login-file", required=True, help="a file with USER:PASSWORD")
    parser.add_argument("query", help="a script that throws if something is wrong; `assert` does")
    options = parser.parse_args()
    with open(options.login_file, encoding="utf-8-sig") as file:
        login = file.read().strip().split(":", 1)

    new, old = (os.environ[name].split() for name in ("GRAYFIN_NEW_NODES", "GRAYFIN_OLD_NODES"))
    errors: Dict[str, str] = {}
    for site in new + old:
        error = run_query(site, login, options.query)
        if error is not None:
            errors[site] = error
    if not errors:
        print(f"the query works through {len(new)} new and {len(old)} old nodes")
        return PASS
    site, error = next(iter(errors.items()))
    print(f"the query fails through {site}: {error}")
    controls = old or new
    return HALT if site in new and any(it not in errors for it in controls) else WAIT


if __name__ == "__main__":
    sys.exit(main())
