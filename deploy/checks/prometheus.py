#!/usr/bin/env python3
# It also runs on Python 3.6, which CentOS 7 has.
# ruff: noqa: UP006, UP035
"""A site check: asks Prometheus. Like an alerting rule, an expression is bad if it returns any series.

In an expression, `$NEW` and `$OLD` become regular expressions for the addresses of the new and the old nodes:

    prometheus.py http://prometheus:9090 --halt 'rate(errors_total{instance=~"($NEW):.*"}[1m]) > 0'
"""

import argparse
import json
import os
import sys
import urllib.parse
import urllib.request
from typing import Any, List

PASS, WAIT, BROKEN, HALT = 0, 1, 2, 100


def addresses(variable: str) -> str:
    hosts = sorted({site.rsplit(":", 1)[0] for site in os.environ[variable].split()})
    # Without nodes it matches no address.
    return "|".join(host.replace(".", "[.]") for host in hosts) or "-"


def series(url: str, expression: str) -> List[Any]:
    query = expression.replace("$NEW", addresses("GRAYFIN_NEW_NODES"))
    query = query.replace("$OLD", addresses("GRAYFIN_OLD_NODES"))
    address = url.rstrip("/") + "/api/v1/query?" + urllib.parse.urlencode({"query": query})
    with urllib.request.urlopen(address, timeout=10) as response:
        return list(json.loads(response.read().decode())["data"]["result"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("url")
    parser.add_argument("--halt", action="append", default=[], metavar="EXPRESSION")
    parser.add_argument("--wait", action="append", default=[], metavar="EXPRESSION")
    options = parser.parse_args()
    if not options.halt and not options.wait:
        parser.error("give an expression with --halt or --wait")
    for verdict, expressions in ((HALT, options.halt), (WAIT, options.wait)):
        for expression in expressions:
            try:
                found = series(options.url, expression)
            except (OSError, ValueError, KeyError) as error:
                print(f"Prometheus does not answer {expression}: {error}")
                return BROKEN
            if found:
                print(f"{expression} returns {json.dumps(found[0], ensure_ascii=False)}")
                return verdict
    print("no expression returns a series")
    return PASS


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Exception as failure:  # noqa: BLE001 (Python's own exit code, 1, would mean "wait")
        print(f"this check cannot run: {type(failure).__name__}: {failure}")
        sys.exit(BROKEN)
