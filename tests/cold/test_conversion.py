"""One pool on three hosts with two disks each, through its settings. The tests build on each other."""

import json
import os
import urllib.request
from pathlib import Path

from gateway import shell
from pool import (
    HERE,
    IS_LONG,
    LOCAL,
    MIB,
    SERVERS,
    A,
    B,
    assert_clean,
    at_rest,
    configure,
    counted,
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

SIZE = 2048 if IS_LONG else 48


def test_a_layout_that_does_not_fit_is_refused_with_one_that_does():
    for settings, message in [
        ("erasure=8+3", "erasure=4+2 fits"),
        ("erasure=4+2 per_domain=1", "per_domain=2 fits"),
        ("erasure=4+2 per_domain=3", "allows 1 to 2"),
        ("erasure=4+2 size=2 min_size=1", "size of at least 3"),
        ("erasure=4+2 cold_class=hdd", "class 'hdd'"),
        ("erasure=4", "K+M"),
    ]:
        assert message in failure("pool", "set", "data", *settings.split())
    assert "erasure=4+2 fits" in failure("pool", "create", "wide", "--erasure", "16+4")
    assert show() is None
    assert [pool["size"] for pool in json.loads(zabfs("pool", "list", "--json"))] == [3]


def test_existing_files_take_half_the_space():
    store("random", SIZE)
    assert "survives the loss of 1 host, or any 2 disks" in configure("erasure=4+2 cold_after=1")
    cold = at_rest(SIZE * MIB)
    assert (cold["saved"], cold["spare_domains"], cold["spare_disks"]) == (1.5 * SIZE * MIB, 1, 2)
    print("random data takes", used() / SIZE / MIB)
    assert used() <= 1.55 * SIZE * MIB
    # Each store has its journal and index, and keeps 256 MiB and a sixteenth free.
    on_disk = lambda: sum(file.stat().st_blocks * 512 for file in SERVERS.glob("data-*/store/*"))
    until(lambda: on_disk() <= used() * 17 / 16 + 6 * (256 + 128) * MIB)
    print("the file systems hold", on_disk() / MIB, "MiB")
    verify()
    assert (A / "random").stat().st_blocks * 512 == SIZE * MIB
    space = os.statvfs(A)
    assert (space.f_blocks - space.f_bfree) * space.f_frsize >= SIZE * MIB
    leader = json.loads(zabfs("status", "--json"))["leader"]
    metrics = urllib.request.urlopen(f"http://127.0.0.1:{9600 + leader}/metrics").read().decode().splitlines()
    assert [float(line.split()[-1]) for line in metrics if line.startswith("zabfs_cluster_cold_saved")] == [cold["saved"]]


def test_later_changes_that_leave_too_few_places_are_refused():
    assert "size of at least 3" in failure("pool", "set", "data", "size=2")
    assert "erasure=3+2 fits" in failure("data", "drain", "1")
    shell('"$ZABFS_BIN" crush get -o map; "$ZABFS_BIN" crush reweight -i map -o map osd.1 0', HERE)
    assert "could not place its cold data" in failure("crush", "set", HERE / "map")
    zabfs("data", "out", "1")
    until(lambda: "still holds fragments" in failure("data", "remove", "1"))
    zabfs("data", "in", "1")
    at_rest()


def test_a_host_is_down_and_returns_with_an_empty_disk():
    stop(1, 4)
    assert counted(lambda cold: cold["degraded"] == SIZE * MIB)["spare_disks"] == 0
    assert b"lack fragments" in run("status", "--check").stdout
    verify()
    shell("for top in local b; do echo changed | dd of=$top/random bs=1 seek=5000000 conv=notrunc,fsync; done", HERE)
    wipe(4)
    start(1, 4)
    assert_clean()
    assert show()["spare_disks"] == 2
    verify()
    remove("random")
    until(lambda: used() == 0)


def holes(path):
    with path.open("rb") as file:
        edges = [os.lseek(file.fileno(), 0, os.SEEK_HOLE)]
        while edges[-1] < path.stat().st_size:
            edges.append(os.lseek(file.fileno(), edges[-1], os.SEEK_DATA if len(edges) % 2 else os.SEEK_HOLE))
    return edges, path.stat().st_blocks


def test_holes_and_block_counts_are_those_of_a_replicated_file():
    zabfs("pool", "create", "plain", "--pg-num", "2")
    configure("cold_after=0")
    (A / "plain").mkdir()
    os.setxattr(A / "plain", "zabfs.pool", b"plain")
    for step in [
        "seq 1200000 > $f; fallocate -p -o 100000 -l 300000 $f",
        "fallocate -p -o 1000001 -l 9000 $f; dd if=/bin/bash of=$f bs=5000 seek=79 count=9 conv=notrunc; echo end >> $f",
        "truncate -s 6000001 $f; echo far | dd of=$f bs=1 seek=7000000",
    ]:
        shell(f"for f in a/sparse a/plain/sparse; do {step}; sync $f; done", HERE)
        counted(lambda cold: cold["coded"] > 5 * MIB and cold["queued"] == 0)
        assert holes(A / "sparse") == holes(A / "plain/sparse")
        shell("cmp b/sparse b/plain/sparse; cp a/sparse a/plain/copy; cmp b/plain/copy b/plain/sparse", HERE)
    shell("rm -r a/sparse a/plain", HERE)
    until(lambda: used() == 0)


def test_source_code_is_compressed_and_converts_back():
    configure("compression=zstd")
    shell(f"git ls-files -z '*.rs' '*.py' '*.md' | tar --null -T - -cf '{LOCAL}/source.tar'", Path(__file__).parents[2])
    shell("truncate -s /4M local/source.tar; cp local/source.tar b/; sync b/source.tar", HERE)
    size = (B / "source.tar").stat().st_size
    coded = at_rest(size)["raw"]
    print("source code takes", used() / size)
    assert used() <= 0.6 * size
    verify()
    assert "keeps 3 copies" in configure("erasure=off")
    at_rest(size)
    store("incompressible", 4)
    counted(lambda cold: cold["replicated"] >= 4 * MIB)
    assert 1.9 * coded < at_rest(size)["raw"] < 2.1 * coded
    verify()
    configure("compression=off")
    assert at_rest(0)["replicated"] == size + 4 * MIB
    verify()
    assert_clean()
