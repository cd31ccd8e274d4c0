"""Each of these tests has a cluster of its own."""

import errno
import json
import os
import re
import subprocess

import pytest
from gateway import cluster, noise, shell
from pool import (
    HERE,
    LOCAL,
    MIB,
    SERVERS,
    A,
    assert_clean,
    at_rest,
    configure,
    counted,
    kill,
    remove,
    show,
    start,
    stop,
    store,
    until,
    used,
    verify,
    wipe,
)
from support import failure, run, zabfs


def coded(settings, mebibytes=32):
    configure(f"{settings} cold_after=0")
    store("file", mebibytes)
    return at_rest(mebibytes * MIB)


def test_the_worst_allowed_loss():
    code, *ids = os.environ["CASE"].split()
    lost, before = [int(server) for server in ids], coded(f"erasure={code}")
    stop(*lost)
    wipe(*lost)
    # A group that has lost two replicas at once waits for that word.
    for server in lost:
        run("data", "lost", str(server), "--yes-i-accept-data-loss")
    verify()
    start(*lost)
    assert_clean()
    assert at_rest() == before
    verify()


def test_below_k_fragments():
    """The replicas are on servers 1 to 3, and the fragments on 4 to 6."""
    for server in range(1, 7):
        zabfs("data", "class", str(server), "ssd" if server < 4 else "hdd")
    assert list(coded("class=ssd cold_class=hdd erasure=2+1")["held"]) == ["4", "5", "6"]
    assert "could not place its cold data" in failure("data", "class", "4", "ssd")
    stop(4)
    assert "too few fragments" in failure("maintenance", "on", "host-5")
    assert "no placement group waits" in failure("data", "lost", "4", "--yes-i-accept-data-loss")
    stop(5)
    reader = subprocess.Popen(["cmp", LOCAL / "file", A / "file"])
    counted(lambda cold: cold["unavailable"] == 32 * MIB)
    assert "in trouble" in zabfs("status") and b"start the data servers" in run("fsck").stdout
    assert "zabfs data lost 5" in failure("data", "drain", "5")
    assert reader.poll() is None
    start(5)
    assert reader.wait() == 0

    stop(5)
    counted(lambda cold: cold["unavailable"])
    for server in (4, 5):
        zabfs("data", "lost", str(server), "--yes-i-accept-data-loss")
    counted(lambda cold: cold["lost"] == 32 * MIB)
    with (A / "file").open("r+b", buffering=0) as file:
        with pytest.raises(OSError) as error:
            file.read(MIB)
        assert error.value.errno == errno.EIO
        os.pwrite(file.fileno(), noise(MIB), 0)
        assert os.pread(file.fileno(), MIB, 0) == noise(MIB)
    check = run("fsck", "--json")
    assert (check.returncode, [one["path"] for one in json.loads(check.stdout)["findings"]]) == (4, ["/file"])
    store("other", 1)
    shell("cp local/other a/file; cmp local/other b/file", HERE)
    remove("other")
    remove("file")
    until(lambda: used() == 0)
    zabfs("data", "remove", "4")
    assert_clean()


def test_lost_fragments_fail_fsck_and_restores():
    for server in range(1, 7):
        zabfs("data", "class", str(server), "ssd" if server < 4 else "hdd")
    stop(4, 5)
    shell("for n in 4 5; do cp -a --sparse=always data-$n/store old-$n; done", SERVERS)
    start(4, 5)
    coded("class=ssd cold_class=hdd erasure=2+1", 8)
    store("cut", 2)
    at_rest(10 * MIB)
    shell("echo small > a/small; sync a/small", HERE)
    zabfs("snapshot", "create", "/", "before")

    # Groups below min_size cannot record that two holders are back without their fragments.
    for server in (2, 3):
        stop(server)
        until(lambda: run("fsck").returncode == 0)
    shell("truncate -s 0 a/cut", HERE)
    stop(4, 5)
    shell("for n in 4 5; do rm -r data-$n/store; mv old-$n data-$n/store; done", SERVERS)
    start(4, 5)
    check = run("fsck")
    assert check.returncode == 4 and b"have not checked their fragments" in check.stdout
    start(2, 3)
    counted(lambda cold: cold["lost"] == 10 * MIB)
    until(lambda: b"past its end" in run("fsck").stdout)

    # Neither change could be finished, so neither begins.
    shell("dd if=local/cut of=a/file bs=1M seek=8 conv=fsync", HERE)
    shell("! cp local/cut a/file && ! fallocate -p -o 4M -l 6M a/file && cmp -i 8M:0 a/file local/cut", HERE)

    shell("rm a/file a/small; sync a", HERE)
    assert b"kept as file in snapshot before of /" in run("fsck").stdout
    zabfs("snapshot", "restore", "/", "before", "small")
    assert "/file has chunks with too few fragments" in failure("snapshot", "restore", "/", "before", "file")


def test_a_nearly_full_class_takes_no_new_stripes():
    for server in range(1, 7):
        zabfs("data", "class", str(server), "ssd" if server < 4 else "hdd")
    coded("class=ssd cold_class=hdd erasure=2+1")
    zabfs("data", "set-nearfull-ratio", "0.01")
    configure("cold_after=0")
    at_rest()
    store("later", 4)
    until(lambda: any("have space for a new stripe" in log.read_text() for log in SERVERS.glob("log/data*")))
    assert show()["coded"] == 32 * MIB
    zabfs("data", "set-nearfull-ratio", "0.85")
    at_rest(36 * MIB)


def test_rot_and_an_old_copy_of_a_disk():
    stop(2)
    shell("cp -a --sparse=always data-2/store old", SERVERS)
    start(2)
    coded("erasure=4+2 chunk_size=16M")
    stop(2, 5)
    shell("rm -r data-2/store; mv old data-2/store", SERVERS)
    for extents in (SERVERS / "data-5/store").glob("extent*"):
        with extents.open("r+b") as file:
            for at in range(0, 64 * MIB, 500_000):
                os.pwrite(file.fileno(), b"rot", at)
    start(2, 5)
    verify()
    zabfs("recovery", "wait")
    zabfs("scrub", "start", "--deep")
    until(lambda: json.loads(zabfs("status", "--json"))["scrub"]["found"] >= 16)
    at_rest()
    stop(1, 4)
    verify()


def test_a_rollback_of_all_disks_shows_after_a_clean_stop():
    kill(1, 2, 3, signal="STOP")
    shell("for n in 1 2 3; do cp -a --sparse=always data-$n/store old-$n; done", SERVERS)
    kill(1, 2, 3, signal="CONT")
    coded("erasure=2+1", 8)
    stop(1, 2, 3)
    shell("for n in 1 2 3; do rm -r data-$n/store; mv old-$n data-$n/store; done", SERVERS)
    start(1, 2, 3)
    until(lambda: sum(log.read_text().count("from an older copy") for log in SERVERS.glob("log/metadata*")) == 3)


def rot(*offsets):
    """Corrupts these bytes of the file, wherever they are stored."""
    data = (LOCAL / "file").read_bytes()
    for extents in SERVERS.glob("data-*/store/extent*"):
        with extents.open("r+b") as file:
            stored = file.read(32 * MIB)
            for offset in offsets:
                for found in re.finditer(re.escape(data[offset : offset + 32]), stored):
                    os.pwrite(file.fileno(), b"rotten", found.start())


def test_bad_blocks_lose_data_only_where_too_many_meet():
    coded("erasure=4+2", 4)
    cell = 65536
    rot(0, cell, 2 * cell + 4096, 3 * cell + 8192)
    verify()
    until(lambda: json.loads(zabfs("status", "--json"))["scrub"]["repaired"] == 4)
    assert at_rest()["spare_disks"] == 2

    rot(0, cell, 2 * cell)
    failure("fs", "cat", "/file")
    assert counted(lambda cold: cold["lost"])["spare_disks"] == 0
    shell(f"dd if=a/file bs={3 * cell} skip=1 iflag=direct | cmp -i 0:{3 * cell} - local/file", HERE)
    counted(lambda cold: cold["replicated"] > 4 * MIB - 4 * cell)
    shell(f"dd if=local/file of=a/file bs={4 * cell} count=1 conv=notrunc", HERE)
    assert at_rest(4 * MIB)["spare_disks"] == 2
    verify()


def test_a_restore_loses_the_settings_and_no_data():
    store("file", 32)
    zabfs("metadata", "backup", HERE / "backup")
    configure("erasure=4+2 cold_after=0")
    at_rest(32 * MIB)
    cluster("down")
    zabfs("metadata", "restore", HERE / "backup", "--dir", SERVERS, "--replace")
    cluster("up")
    cluster("mount", str(A))
    assert at_rest(32 * MIB)["erasure"] is None
    assert "lost its settings" in zabfs("status")
    assert "give erasure and compression" in failure("pool", "set", "data", "cold_after=1h")
    stop(3)
    wipe(3)
    start(3)
    assert_clean()
    assert show()["spare_disks"] == 2
    verify()


def test_a_returning_holder_deletes_the_fragments_of_removed_files_and_pools():
    zabfs("pool", "create", "other", "--erasure", "4+2", "--cold-after", "0")
    shell("mkdir a/other; setfattr -n zabfs.pool -v other a/other; head -c 8M /dev/urandom > a/other/file", HERE)
    configure("erasure=4+2 cold_after=0")
    store("file", 8)
    until(lambda: show()["coded"] == show("other")["coded"] == 8 * MIB)
    stop(1)
    zabfs("data", "out", "1")
    shell("rm -r a/other a/file", HERE)
    until(lambda: run("pool", "remove", "other").returncode == 0)
    until(lambda: used() == 0)
    start(1)
    zabfs("data", "in", "1")
    assert_clean()
    until(lambda: used() == 0)
