"""What everyday patterns cost on a mount with cache=full, in counts that do not depend on the machine's speed.

A pattern prepares, yields, does ROUNDS rounds, and yields again. A budget has room for the leases and batches that end by time.
"""

import json
import mmap
import multiprocessing
import os
import sqlite3
import subprocess
import time
import uuid
from collections import namedtuple
from collections.abc import Callable

from deferral import sync
from outages import zabfs
from scenario import expect, loses_positions, main, sized, wait_until

ROUNDS = 200
Cost = namedtuple("Cost", "requests commits recalls searches grace_periods self_calls", defaults=[40, 10, 10, 5, 0, 0])
PATTERNS: dict[Callable, Cost] = {}


def budget(**counts):
    return lambda pattern: PATTERNS.setdefault(pattern, Cost(**counts))


def files(directory):
    paths = [directory / str(number) for number in range(ROUNDS)]
    for path in paths:
        path.write_bytes(b"x" * 4096)
    return paths


def paced_files(directory):
    for number in range(ROUNDS):
        (directory / str(number)).write_bytes(b"x")
        # The pause after a recall ends by time, so a fast machine would fit every file into it.
        time.sleep(0.005)


def log(directory):
    (directory / "log").write_bytes(b"x" * 100_000)
    sync(directory)
    return directory / "log"


def append(path, count=ROUNDS):
    with open(path, "ab", buffering=0) as file:
        file.writelines([b"y" * 100] * count)


@budget()
def warm_stat(a, _):
    path = a / "small"
    path.touch()
    yield
    for _ in range(ROUNDS):
        path.stat()
    yield


@budget(requests=8 * ROUNDS)
def warm_read(a, _):
    path = log(a)
    yield path.read_bytes()
    for _ in range(ROUNDS):
        path.read_bytes()
    yield


@budget(requests=2 * ROUNDS)
def absent_names(a, _):
    yield
    for number in range(ROUNDS):
        (a / str(number)).exists()
    yield


@budget(requests=10 * ROUNDS, commits=ROUNDS // 2)
def create(a, _):
    yield
    yield files(a)


@budget(requests=2 * ROUNDS)
def long_listing(a, b):
    files(b)
    yield wait_until("the directory is leased again", lambda: is_warm(a))
    yield [entry.stat() for entry in os.scandir(a)]


@budget(requests=7 * ROUNDS, commits=ROUNDS // 2)
def rename(a, _):
    paths = files(a)
    yield
    yield [path.rename(path.with_suffix(".done")) for path in paths]


@budget(requests=4 * ROUNDS, commits=ROUNDS // 2)
def remove(a, _):
    paths = files(a)
    yield
    yield [path.unlink() for path in paths]


@budget(requests=15 * ROUNDS, commits=ROUNDS // 2)
def replace(a, _):
    yield
    for _ in range(ROUNDS):
        (a / "new").write_bytes(b"settings")
        (a / "new").rename(a / "settings")
    yield


@budget(requests=3 * ROUNDS, commits=ROUNDS // 4)
def append_alone(a, _):
    path = log(a)
    yield
    yield append(path)


@budget(requests=3 * ROUNDS, commits=ROUNDS // 4, grace_periods=5, self_calls=5)
def append_beside_a_pager(a, _):
    path = log(a)
    with open(path, "rb") as pager:
        yield pager.read()
        yield append(path)


@budget(requests=12 * ROUNDS, commits=2 * ROUNDS, grace_periods=ROUNDS + 10, self_calls=ROUNDS + 10)
def append_beside_tail(a, _):
    path = log(a)
    with subprocess.Popen(["tail", "-c1", "-f", path], stdout=subprocess.PIPE) as tail:
        assert tail.stdout
        try:
            yield tail.stdout.read(1)
            yield append(path)
        finally:
            tail.kill()


@budget(requests=3 * ROUNDS, commits=ROUNDS // 4, recalls=ROUNDS // 4)
def append_after_a_reader_elsewhere(a, b):
    path = log(a)
    yield (b / "log").read_bytes()
    yield append(path)


@budget(requests=15 * ROUNDS, commits=ROUNDS // 2)
def replace_chunked(a, _):
    paths = files(a)
    yield log(a)
    for path in paths:
        (a / "new").write_bytes(b"x" * 30_000)
        (a / "new").rename(path)
    yield


@budget(requests=15 * ROUNDS, self_calls=5)
def query(a, _):
    database = sqlite3.connect(a / "db")
    yield database.executescript("create table t (filler); insert into t values (randomblob(30000))")
    for _ in range(ROUNDS):
        database.execute("select count(*) from t").fetchall()
    database.close()
    yield


@budget(requests=4 * ROUNDS, commits=ROUNDS // 4, self_calls=5)
def fill_holes_and_seek(a, _):
    path = log(a)
    os.truncate(path, 1 << 24)
    with open(path, "r+b", buffering=0, opener=lambda name, flags: os.open(name, flags | os.O_DIRECT)) as file:
        yield
        for number in range(ROUNDS):
            os.pwrite(file.fileno(), b"x" * 4096, (number + 100) * 8192)
            file.seek(0, os.SEEK_END)
    assert path.stat().st_blocks >= 8 * ROUNDS
    yield


@budget(requests=50, commits=20, self_calls=5, grace_periods=5)
def write_a_mapping(a, _):
    with open(a / "mapped", "w+b") as file:
        yield file.truncate(4 << 20)
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping.write(b"x" * (4 << 20))
    yield


@budget(requests=12 * ROUNDS, commits=ROUNDS)
def create_after_a_listing_elsewhere(a, b):
    def is_deferred():
        (a / uuid.uuid4().hex).touch()
        return total(a, "deferred_changes") > 0

    wait_until("the mount defers", is_deferred)
    yield os.listdir(b)
    yield paced_files(a)


@budget(requests=12 * ROUNDS, commits=ROUNDS)
def create_in_an_idle_directory_that_was_listed(a, b):
    yield os.listdir(b)
    yield paced_files(a)


def total(directory, name="request_duration_seconds_count"):
    lines = (directory.parent / ".zabfs/metrics").read_text().splitlines()
    found = [int(line.split()[-1]) for line in lines if line.startswith(f"zabfs_mount_{name}{{")]
    assert found, name
    return sum(found)


def counts(directory, command):
    sync(directory)
    commits = json.loads(zabfs(command, "status", "--json").stdout)["revision"]
    return Cost(total(directory), commits, *(total(directory, f"{name}_total") for name in Cost._fields[2:]))


def is_warm(directory):
    """What has just been changed and recalled gets no lease for a moment."""
    before = total(directory)
    for _ in range(50):
        directory.stat()
    return total(directory) - before < 25


def spent(before, after):
    return Cost(*(later - earlier for earlier, later in zip(before, after, strict=True)))


def cached_readers_see_no_zeros(a, command):
    """Returns the cost."""
    path, count, opened = log(a), sized(300, 100_000), multiprocessing.Barrier(4)

    def follow():
        with open(path, "rb", buffering=0) as file:
            file.read()
            opened.wait(60)
            while file.tell() < 100_000 + 100 * count:
                expect(file.read(1 << 16).count(0), 0, "zeros in a read")

    before = counts(a, command)
    readers = [multiprocessing.Process(target=follow, daemon=True) for _ in range(3)]
    for reader in readers:
        reader.start()
    opened.wait(60)
    append(path, count)
    for reader in readers:
        reader.join()
        expect(reader.exitcode, 0, "a reader's exit code")
    return spent(before, counts(a, command))


def all_patterns(a, b, command, sight):
    # A mount could keep leases on them, and after their recall nothing would be deferred for two seconds.
    zabfs(command, "fs", "mkdir", *(f"/{pattern.__name__}" for pattern in PATTERNS)).check_returncode()
    is_forced = sight != "seen" and loses_positions(a.parent)
    # First, because removals cause searches in the background. So does each lookup of a directory without a lease.
    wait_until("the kernel caches the path", lambda: is_warm(a))
    cost = cached_readers_see_no_zeros(a, command)
    print("three readers", cost)
    is_cached = sight == "seen" or is_forced
    expect((cost.searches <= 2, cost.grace_periods > 0), (True, is_cached), f"few searches, and cached readers: {cost}")
    excesses = []
    for pattern, most in PATTERNS.items():
        here, there = (side.with_name(pattern.__name__) for side in (a, b))
        wait_until("the kernel caches the path", lambda here=here: is_warm(here))
        steps = pattern(here, there)
        next(steps)
        before = counts(a, command)
        next(steps)
        cost = spent(before, counts(a, command))
        steps.close()
        print(pattern.__name__, cost)
        # The database then goes through the page cache, which the mount syncs or drops at each lock.
        is_slower = is_forced and pattern.__name__ == "query"
        limits = most._replace(requests=30 * ROUNDS, self_calls=4 * ROUNDS) if is_slower else most
        for name, used, limit in zip(Cost._fields, cost, limits, strict=True):
            excesses += [f"{pattern.__name__}: {used} {name}, of {limit}"] * (used > limit)
    assert not excesses, "\n".join(excesses)


if __name__ == "__main__":
    main(globals())
