"""A queue, an election, a watch and a lock at work while the runner kills the metadata leader every 5 s.

The runner starts when TEST_DIR/started exists, and creates TEST_DIR/killed-N after each kill.
"""

import collections
import itertools
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from helpers import FULL, line_of, lines_in, records_in
from support import TIMEOUT, session, wait_until

COUNT, KILLS = (2000, 12) if FULL else (200, 2)
TEST_DIR = Path(os.environ["TEST_DIR"])


def paced(count):
    """Counts slowly enough to span all kills."""
    start = time.monotonic()
    for number in range(count):
        time.sleep(max(0, start + 5 * (KILLS - 0.5) * number / count - time.monotonic()))
        yield number
    wait_until((TEST_DIR / f"killed-{KILLS}").exists)


def queue(mounts, spawn, local):
    def produce(producer):
        for number in paced(COUNT // 4):
            (mounts[producer % 2] / ".zabfs/queues/jobs").write_text(f"{producer}-{number}\n")

    def consumer(number):
        path = mounts[number % 2] / ".zabfs/queues/jobs"
        return number, spawn(f"while {{ read -r job && echo $job >> consumed-{number}; }} < {path}; do :; done")

    consumers, killed = collections.deque(map(consumer, range(4))), []
    with ThreadPoolExecutor(4) as pool:
        producers = pool.map(produce, range(4))
        for kill in paced(COUNT // 50):
            number, process = consumers.popleft()
            process.kill()
            assert process.wait(TIMEOUT) == -signal.SIGKILL
            killed.append(number)
            consumers.append(consumer(kill + 4))
        list(producers)
    wait_until(lambda: records_in(mounts[0] / ".zabfs/queues/jobs") == 0)
    seen = collections.Counter(line for log in local.glob("consumed-*") for line in lines_in(log))
    assert set(seen) == {f"{producer}-{number}" for producer in range(4) for number in range(COUNT // 4)}
    excused = collections.Counter(line for number in killed for line in lines_in(local / f"consumed-{number}")[-1:])
    assert all(times - 1 <= excused[record] for record, times in seen.items())
    return f"{len(seen)} records, {seen.total() - len(seen)} repeated, {len(killed)} consumers killed"


def election(mounts, spawn, local):
    term = "echo begin $ZABFS_TOKEN >> terms; sleep 0.1; echo end $ZABFS_TOKEN >> terms"
    stand = [f"{{ read -r ZABFS_TOKEN <&9; echo me >&9; {term}; }} 9<> {m}/.zabfs/elections/e" for m in mounts]
    stand.append(f"zabfs elect e -- sh -c '{term}'")
    candidates = [spawn(f"until [ -e elected ]; do {script} || exit; done") for script in stand]
    list(paced(2))
    (local / "elected").touch()
    assert [candidate.wait(TIMEOUT) for candidate in candidates] == [0, 0, 0]
    lines = lines_in(local / "terms")
    tokens = sorted({int(line.split()[1]) for line in lines})
    assert len(tokens) >= 3 and lines == [f"{word} {token}" for token in tokens for word in ("begin", "end")]
    return f"{len(tokens)} terms"


def watch(mounts, spawn, _):
    def change():
        for number in paced(COUNT):
            (mounts[number % 2] / f"watched/{number}").mkdir()

    (mounts[0] / "watched").mkdir()
    revision = line_of(spawn("zabfs watch /watched -n 0 2>&1")).split()[-1].rstrip(".")
    seen, batch = [], COUNT // 20
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change)
        watchers = [f"head -{batch} {mount}/.zabfs/watch/watched@$FROM" for mount in mounts]
        for watcher in itertools.islice(itertools.cycle([*watchers, f"zabfs watch /watched -n {batch} --from $FROM"]), 20):
            for line in spawn(f"{watcher} 2> /dev/null", FROM=revision).communicate(timeout=TIMEOUT)[0].splitlines():
                revision, event = line.split(" ", 1)
                seen.append(event)
        changing.result()
    assert seen == [f"created /watched/{number}" for number in range(COUNT)]
    return f"{len(seen)} changes"


def counter(mounts, spawn, local):
    (mounts[0] / "count").write_text("0\n")
    add = "{ read -r n < count && echo $((n + 1)) > count; } 9> .zabfs/locks/count"
    script = f"cd $MOUNT; i=0; until [ -e {local}/counted ]; do {add} || exit; i=$((i + 1)); sleep 0.02; done; echo $i"
    shells = [spawn(script, MOUNT=str(mount)) for mount in mounts]
    with session() as zk:
        for _ in paced(COUNT // 4):
            with zk.Lock("/.zabfs/locks/count"):
                (mounts[1] / "count").write_text(f"{int((mounts[1] / 'count').read_text()) + 1}\n")
    (local / "counted").touch()
    added = [COUNT // 4, *(int(line_of(shell)) for shell in shells)]
    assert all(added) and int((mounts[0] / "count").read_text()) == sum(added)
    return f"{added} increments"


def test_nothing_is_lost_repeated_or_shared(a, b, spawn, tmp_path):
    with ThreadPoolExecutor(4) as pool:
        results = [pool.submit(work, (a, b), spawn, tmp_path) for work in (queue, election, watch, counter)]
        (TEST_DIR / "started").touch()
        print("; ".join(result.result() for result in results))
