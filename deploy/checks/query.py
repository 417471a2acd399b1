#!/usr/bin/env python3
# It also runs on Python 3.6, which CentOS 7 has.
# ruff: noqa: UP006, UP035, UP045
"""A site check: runs your query through each node. Needs the vendor's client: `pip install dolphindb`.

It encrypts the login with the node's key, and needs `openssl` for that: the client's own login is clear text.

It halts if the query fails through a new node and works through an old one, or if no old node is left and it works
through another new one. If it fails elsewhere too, it waits. A query that times out has failed.
"""

import argparse
import base64
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from typing import Dict, List, Optional

PASS, WAIT, BROKEN, HALT = 0, 1, 2, 100


def encrypt(text: str, public_key: str) -> str:
    """RSA with PKCS#1 v1.5, as `login` expects it. The text goes through a pipe, and no command line has it."""
    with tempfile.NamedTemporaryFile("w") as key_file:
        key_file.write(public_key)
        key_file.flush()
        command = ["openssl", "pkeyutl", "-encrypt", "-pubin", "-inkey", key_file.name]
        return base64.b64encode(subprocess.check_output(command, input=text.encode())).decode()


def run_query(site: str, login: List[str], query: str, clear_text: bool) -> Optional[str]:
    """Returns the error, if any. Without high availability, so that no other node answers instead."""
    import dolphindb  # type: ignore

    host, port = site.rsplit(":", 1)
    session = dolphindb.session()
    try:
        if not session.connect(host, int(port), *(login if clear_text else [])):
            return "no connection"
        if not clear_text:
            public_key = session.run("getDynamicPublicKey()")
            session.run("login", *(encrypt(it, public_key) for it in login), True)
        session.run(query)
    except RuntimeError as error:
        return str(error)[-200:]
    finally:
        session.close()
    return None


def run_everywhere(
    sites: List[str], login: List[str], query: str, timeout: float, clear_text: bool
) -> Dict[str, str]:
    """Returns the errors by site. The client cannot be interrupted, so each query has a process of its own."""
    errors: Dict[str, str] = {}
    # Before the clock starts, and once for all processes.
    __import__("dolphindb")
    with multiprocessing.Pool(max(len(sites), 1)) as pool:
        results = [pool.apply_async(run_query, (site, login, query, clear_text)) for site in sites]
        deadline = time.monotonic() + timeout
        for site, result in zip(sites, results):
            result.wait(max(deadline - time.monotonic(), 0))
            error = result.get() if result.ready() else f"no answer within {timeout:g} s"
            if error is not None:
                errors[site] = error
    return errors


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--login-file", required=True, help="a file with USER:PASSWORD")
    parser.add_argument("--timeout", type=float, default=20, help="seconds; less than `timeout_ms` of `[check]`")
    parser.add_argument("--clear-text-login", action="store_true", help="for a server that takes no encrypted login")
    parser.add_argument("query", help="a script that throws if something is wrong; `assert` does")
    options = parser.parse_args()
    with open(options.login_file, encoding="utf-8-sig") as file:
        login = file.read().strip().split(":", 1)

    new, old = (os.environ[name].split() for name in ("GRAYFIN_NEW_NODES", "GRAYFIN_OLD_NODES"))
    errors = run_everywhere(new + old, login, options.query, options.timeout, options.clear_text_login)
    if not errors:
        print(f"the query works through {len(new)} new and {len(old)} old nodes")
        return PASS
    site, error = next(iter(errors.items()))
    print(f"the query fails through {site}: {error}")
    controls = old or new
    return HALT if site in new and any(it not in errors for it in controls) else WAIT


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Exception as failure:  # noqa: BLE001 (Python's own exit code, 1, would mean "wait")
        print(f"this check cannot run: {type(failure).__name__}: {failure}")
        sys.exit(BROKEN)
