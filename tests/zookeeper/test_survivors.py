"""One client on each server raises a counter while the caller kills leaders, as for `test_failover.py`.

The caller appends the index of each server that it is about to kill to TEST_DIR/killed.
"""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kazoo.client import KazooState
from kazoo.exceptions import BadVersionError, ConnectionLoss
from support import session
from test_failover import STOP, run_workers

KILLED = Path(os.environ["TEST_DIR"]) / "killed"


def test_only_the_clients_of_a_killed_server_lose_their_connection():
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(session(host)) for host in os.environ["ZK_HOSTS"].split(",")]
        cuts, counts, in_doubt = [], [0] * len(clients), [0] * len(clients)
        for index, client in enumerate(clients):
            client.add_listener(lambda state, at=index: cuts.append(at) if state != KazooState.CONNECTED else None)
        clients[0].create("/exact", b"0")

        def increment(index):
            client = clients[index]
            client.retry(client.sync, "/")
            while not STOP.exists():
                value, stat = client.retry(client.get, "/exact")
                assert int(value) == stat.version
                try:
                    client.set("/exact", b"%d" % (stat.version + 1), stat.version)
                    counts[index] += 1
                except ConnectionLoss:
                    in_doubt[index] += 1
                except BadVersionError:
                    pass

        run_workers(ThreadPoolExecutor(len(clients)), increment, counts)

        assert cuts == [int(index) for index in KILLED.read_text().split()]
        clients[0].retry(clients[0].sync, "/")
        version = clients[0].retry(clients[0].get, "/exact")[1].version
        assert sum(counts) <= version <= sum(counts) + sum(in_doubt)
        print(f"{len(cuts)} kills, {sum(counts)} increments, {sum(in_doubt)} in doubt, version {version}")
