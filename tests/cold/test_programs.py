"""Programs on a pool that codes every chunk at once, through faults and a power cut."""

import errno
import itertools
import os
import random
import signal
import sqlite3
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import nbd
import pytest
from gateway import Gateway, Key, get, noise, replace_leader, s3_client, shell
from pool import (
    HERE,
    IS_LONG,
    LOCAL,
    MIB,
    A,
    B,
    assert_clean,
    at_rest,
    configure,
    counted,
    kill,
    start,
    stop,
    store,
    until,
    used,
    verify,
)
from support import run, zabfs

FSX = "flen = 9000000\n[opsize]\nmax = 400000\n[weights]\npunch_hole = 3\ncopy_file_range = 3\nfsync = 1\ntruncate = 1\n"


def fsx():
    (HERE / "fsx.toml").write_text(FSX)
    with subprocess.Popen([os.environ["FSX"], "-f", "fsx.toml", "-S", "1", "-P", ".", "a/fsx"], cwd=HERE) as process:
        try:
            until((B / "fsx").exists)
            while True:
                process.send_signal(signal.SIGCONT)
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(0.3)
                process.send_signal(signal.SIGSTOP)
                # Another writer empties the mount's block cache.
                os.utime(B / "fsx")
                yield
        finally:
            process.kill()


def sqlite():
    for number in itertools.count():
        for top in ((B, A)[number % 2], LOCAL):
            with closing(sqlite3.connect(top / "db")) as db, db:
                db.execute("create table if not exists t(id integer primary key, data)")
                ids = random.Random(number).sample(range(200), 5 if number else 200)
                db.executemany("replace into t values(?, ?)", [(key, noise(5000, number + key).hex()) for key in ids])
                assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        yield


def git():
    shell("git init repo; cd repo; git config user.name t; git config user.email t@t; git config core.fsync all", B)
    for number in itertools.count():
        (B / "repo/file").write_bytes(noise(400_000, number % 8) + str(number).encode())
        yield shell(f"git add file; git commit -m {number}; git repack -ad", B / "repo")
        shell("git fsck", A / "repo")


def objects(gateway):
    s3 = s3_client(gateway, Key.create("cold"))
    s3.create_bucket(Bucket="cold")
    for number in itertools.count():
        s3.put_object(Bucket="cold", Key=str(number % 3), Body=noise(MIB + 1, number))
        (HERE / f"object-{number % 3}").write_bytes(noise(MIB + 1, number))
        assert number < 2 or get(s3, "cold", str((number - 2) % 3)) == noise(MIB + 1, number - 2)
        yield


def disk(gateway):
    handle, rng = nbd.NBD(), random.Random(1)
    handle.connect_uri(gateway.url)
    with (LOCAL / "image").open("r+b", buffering=0) as model:
        for number in itertools.count():
            shell("dd if=a/image bs=1M iflag=direct | cmp - local/image", HERE)
            at, length = rng.randrange(14_000) * 512, rng.randrange(1, 1500) * 512
            assert handle.pread(length, at) == os.pread(model.fileno(), length, at)
            data = noise(length, number) if number % 4 else bytes(length)
            handle.pwrite(data, at) if number % 4 else handle.zero(length, at)
            os.pwrite(model.fileno(), data, at)
            yield handle.flush()


def events():
    """Every program makes progress after each."""
    yield counted(lambda cold: cold["coded"] >= 16 * MIB)
    yield zabfs("snapshot", "create", "/", "early")
    kill(2, 5)
    yield
    start(2, 5)
    yield
    shell("dd if=/dev/zero of=b/kept bs=70001 seek=9 count=3 conv=notrunc; truncate -s 7000001 b/kept", HERE)
    shell("cmp local/kept a/.snap/early/kept", HERE)
    yield zabfs("snapshot", "restore", "/", "early", "kept")
    yield configure("pg_num=64" if IS_LONG else "pg_num=36")
    if IS_LONG:
        yield replace_leader()
        start(7)
        until(lambda: len(zabfs("data", "list").splitlines()) == 8)
        stop(1)
        yield zabfs("data", "drain", "1")
        start(1)
        yield zabfs("data", "in", "1")
        yield zabfs("scrub", "start", "--deep")
        yield configure("erasure=2+1 compression=off"), counted(lambda cold: cold["spare_disks"] == 1)
        yield configure("erasure=4+2 compression=zstd")


def test_before_the_cut():
    configure("erasure=4+2 compression=zstd cold_after=0")
    zabfs("config", "set", "conversion_share", "100%")
    store("kept", 12)
    store("image", 8)
    gateways = [Gateway("s3"), Gateway("nbd", "/image")]
    programs = [fsx(), sqlite(), git(), objects(gateways[0]), disk(gateways[1])]
    progressed, done = set(), threading.Event()

    def work(program):
        # The pause lets its chunks be coded between two rounds.
        with closing(program):
            while not done.wait(random.random() * 2):
                next(program)
                progressed.add(program)

    with ThreadPoolExecutor(len(programs)) as threads:
        running = [threads.submit(work, program) for program in programs]
        try:
            for _ in events():
                progressed.clear()
                until(lambda: any(one.done() for one in running) or len(progressed) == len(programs))
        finally:
            done.set()
    for one in running:
        one.result()
    shell("cd b/repo; git rev-parse HEAD > ../../head; find .git -exec sync {} +", HERE)
    # The cut meets the coding of this file.
    store("last", 16)
    with open(os.environ["POWER_SWITCH"], "w") as switch:
        switch.write("cut 1\n")
    for gateway in gateways:
        gateway.kill()


def test_after_the_cut():
    verify()
    shell("cmp local/kept a/.snap/early/kept; for n in 0 1 2; do cmp object-$n a/buckets/cold/$n; done", HERE)
    shell("cd b/repo; git fsck; git rev-parse HEAD | cmp - ../../head", HERE)
    assert at_rest()["coded"] >= 28 * MIB
    assert_clean()
    for snapshot in os.listdir(A / ".snap"):
        zabfs("snapshot", "delete", "/", snapshot)
    shell("rm -r b/*", HERE)

    def is_empty():
        # The clients from before the cut keep the files that they had open.
        for line in zabfs("session", "list").splitlines():
            if line.endswith("stale"):
                run("session", "evict", line.split()[0])
        return used() == 0

    until(is_empty)


def fill(name):
    with (A / name).open("wb", buffering=0) as file, pytest.raises(OSError) as error:
        for number in itertools.count():
            file.write(noise(MIB, number))
    assert error.value.errno == errno.ENOSPC
    return (A / name).stat().st_size


def test_a_full_pool_converts_refuses_and_deletes():
    store("kept", 8)
    first = fill("first")
    configure("erasure=4+2 cold_after=0")
    at_rest(first + 8 * MIB)
    configure("cold_after=1d")
    assert fill("second") > first / 4
    with (A / "first").open("r+b", buffering=0) as file, pytest.raises(OSError) as error:
        for number in range(first // MIB):
            file.write(noise(MIB, number))
    assert error.value.errno == errno.ENOSPC
    assert (B / "first").read_bytes() == b"".join(noise(MIB, number) for number in range(first // MIB))
    shell("fallocate -p -o 1 -l 5M a/kept; fallocate -p -o 1 -l 5M local/kept", HERE)
    assert "not all of its" in configure("erasure=off")
    assert counted(lambda cold: cold["queued"])["coded"] > 0
    shell("rm a/first a/second", HERE)
    at_rest(0)
    verify()
    assert_clean()
