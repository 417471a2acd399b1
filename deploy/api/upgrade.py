#!/usr/bin/env python3
"""Upgrades a cluster through Grayfin's gRPC API and follows the rollout: upgrade.py CLUSTER VERSION TICKET

It needs the stubs (`grayfin help api.md`), and GRAYFIN_COORDINATORS, GRAYFIN_CA, GRAYFIN_CERT and GRAYFIN_KEY.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import grpc
from grayfin.api.v1 import api_pb2 as api
from grayfin.api.v1.api_pb2_grpc import RolloutServiceStub

T = TypeVar("T")


def on_leader(call: Callable[[RolloutServiceStub], T]) -> T:
    """Tries the coordinators in turn, for some minutes. All but the leader answer UNAVAILABLE."""
    ca, key, cert = (Path(os.environ[f"GRAYFIN_{name}"]).read_bytes() for name in ("CA", "KEY", "CERT"))
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    for address in os.environ["GRAYFIN_COORDINATORS"].split(",") * 120:
        with grpc.secure_channel(address, credentials, [("grpc.ssl_target_name_override", "coordinator")]) as channel:
            try:
                return call(RolloutServiceStub(channel))
            except grpc.RpcError as error:
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                    sys.exit(error.details())
                print(f"{address}: {error.details()}", file=sys.stderr)
        time.sleep(1)
    sys.exit("no coordinator leads")


def main(cluster: str, version: str, ticket: str) -> int:
    spec = api.RolloutSpec(cluster=cluster, upgrade=api.Upgrade(version=version), change_ticket=ticket)
    # With its ID the request can be repeated: running this script again follows the same rollout.
    start = api.StartRolloutRequest(spec=spec, request_id=f"start-{ticket}")
    rollout_id = on_leader(lambda stub: stub.StartRollout(start, timeout=90)).rollout_id
    watch = api.WatchRolloutRequest(rollout_id=rollout_id)

    def follow(stub: RolloutServiceStub) -> None:
        for response in stub.WatchRollout(watch):
            print(response.event.sequence, response.event.text, flush=True)
            watch.start_sequence = response.event.sequence + 1

    # It returns when the rollout has ended. One that halts waits for an operator.
    on_leader(follow)
    rollout = on_leader(lambda stub: stub.GetRollout(api.GetRolloutRequest(rollout_id=rollout_id), timeout=10)).rollout
    canary = rollout.canary
    unread = f" so far, {canary.unread_rows} not read back" if canary.unread_rows else ""
    print(f"{rollout_id}: {api.RolloutState.Name(rollout.state)}, {canary.lost_rows} rows lost{unread}")
    return 0 if rollout.state == api.ROLLOUT_STATE_SUCCEEDED else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 4 else __doc__)
