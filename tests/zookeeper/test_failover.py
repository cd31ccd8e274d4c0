"""Clients that work while the caller kills leaders. They run until TEST_DIR/stop exists.

TEST_DIR/progress is created whenever each of them has made progress since the caller removed it.
"""

import contextlib
import itertools
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kazoo.client import KazooState
from support import TIMEOUT, background, session, zabfs

STOP, PROGRESS = (Path(os.environ["TEST_DIR"]) / name for name in ("stop", "progress"))


def increment(client, lock):
    """Only the lock protects the counter: the write names no version."""
    with lock:
        value = int(client.retry(client.get, "/counter")[0])
        client.retry(client.set, "/counter", b"%d" % (value + 1))


def signal(path, watcher, writer):
    """kazoo calls a watch after a lost connection too. A watch that gets neither call has missed its event."""
    called = threading.Event()
    watcher.retry(watcher.get, path, lambda _: called.set())
    writer.retry(writer.set, path, b"")
    assert called.wait(TIMEOUT), "a watch missed its event"


def report_progress(counts, workers):
    before = list(counts)
    while not any(worker.done() for worker in workers):
        if PROGRESS.exists():
            before = list(counts)
        elif all(now > then + 1 for now, then in zip(counts, before, strict=True)):
            PROGRESS.touch()
        time.sleep(0.02)


def run_workers(pool, work, counts):
    """Runs `work(index)` for each of `counts` until the caller stops them or one fails, and raises that failure."""
    workers = [pool.submit(work, index) for index in range(len(counts))]
    try:
        report_progress(counts, workers)
    finally:
        STOP.touch()
    for worker in workers:
        worker.result(TIMEOUT)


def test_no_update_session_or_event_is_lost():
    with contextlib.ExitStack() as stack:
        hosts = os.environ["ZK_HOSTS"]
        # The first three have one server each, so that every server has a client.
        clients = [stack.enter_context(session(host)) for host in [*hosts.split(","), hosts, hosts]]
        states: list[str] = []
        for client in clients:
            client.add_listener(states.append)
        session_ids = [client.client_id[0] for client in clients]
        start = clients[0].create("/counter", b"0", include_data=True)[1].czxid
        for path in ("/a", "/b", "/jobs"):
            clients[0].create(path)
        for client in clients:
            client.sync("/")
        lockers = [clients[0], clients[1], clients[3]]
        steps: list[tuple] = [(increment, client, client.Lock("/lock")) for client in lockers]
        steps += [(signal, "/a", clients[2], clients[4]), (signal, "/b", clients[4], clients[0])]
        steps += [(zabfs, "znode", "create", "--sequential", "/jobs/")]
        counts = [0] * len(steps)

        def repeat(index):
            function, *arguments = steps[index]
            while not STOP.exists():
                function(*arguments)
                counts[index] += 1
                time.sleep(0.005)

        next_line = stack.enter_context(background("znode", "watch", "/counter", "--from", str(start)))
        pool = ThreadPoolExecutor(len(steps) + 1)
        watched = pool.submit(lambda: list(itertools.takewhile(lambda line: "changed" in line, iter(next_line, ""))))
        run_workers(pool, repeat, counts)

        assert KazooState.SUSPENDED in states and KazooState.LOST not in states
        for client in clients:
            client.retry(client.sync, "/")
        assert [client.client_id[0] for client in clients] == session_ids
        value, stat = clients[0].retry(clients[0].get, "/counter")
        assert int(value) == sum(counts[: len(lockers)])
        assert len(zabfs("znode", "ls", "/jobs").splitlines()) == counts[-1]
        zabfs("znode", "rm", "/counter")
        lines = watched.result(TIMEOUT)
        assert len(set(lines)) == len(lines) == stat.version
