"""Small stores. Each of these tests has a cluster of its own."""

import errno
import json
import re

import pytest
from gateway import noise, shell
from pool import (
    HERE,
    MIB,
    A,
    at_rest,
    configure,
    counted,
    start,
    stop,
    store,
    until,
    verify,
)
from support import failure, run, zabfs


def write_until_full(name):
    with (A / name).open("wb", buffering=0) as file, pytest.raises(OSError) as error:
        while True:
            file.write(noise(MIB))
    assert error.value.errno == errno.ENOSPC
    return (A / name).stat().st_size


def limit(nearfull, full):
    """In MiB of each store."""
    capacity = json.loads(zabfs("data", "list", "--json"))[0]["capacity"]
    zabfs("data", "set-nearfull-ratio", "0.0001")
    zabfs("data", "set-full-ratio", str(full * MIB / capacity))
    zabfs("data", "set-nearfull-ratio", str(nearfull * MIB / capacity))


def test_one_writer_fills_what_was_announced_and_can_punch_it():
    limit(34, 38)
    announced = float(re.findall(r"will hold about ([\d.]+) MiB", configure("erasure=4+2"))[0]) * MIB
    size = write_until_full("archive")
    print(f"{size / announced:.2f} of the announced {announced / MIB:.0f} MiB")
    assert size >= 0.85 * announced
    shell(f"fallocate -p -o 1 -l {size - MIB} a/archive; cmp -i 1:0 -n {size - MIB} a/archive /dev/zero", HERE)
    counted(lambda cold: cold["coded"] <= 4 * MIB)
    store("later", 16)
    verify()


def test_changes_that_do_not_fit_are_refused():
    configure("erasure=2+1 cold_after=0")
    store("file", 48)
    at_rest(48 * MIB)
    zabfs("snapshot", "create", "/", "before")
    limit(18, 24)
    until(lambda: "lack the room to rebuild" in zabfs("status"))
    assert "have to move" in failure("data", "drain", "1")
    for server in (1, 2, 3):
        zabfs("data", "class", str(server), "hdd")
    assert "would hold only about" in failure("pool", "set", "data", "cold_class=hdd")
    assert list(at_rest()["held"]) == list("123456")
    for server in (4, 5, 6):
        zabfs("data", "class", str(server), "hdd")
    configure("cold_class=hdd")
    assert "would hold only about" in failure("data", "class", "4", "ssd")
    assert "would hold only about" in failure("pool", "set", "data", "erasure=off", "failure_domain=server", "size=5")


def test_a_restore_counts_coded_bytes_that_it_overwrites():
    store("file", 16)
    zabfs("snapshot", "create", "/", "before")
    store("other", 16)
    shell("dd if=local/other of=a/file bs=1M conv=notrunc,fsync; cp local/other local/file", HERE)
    configure("erasure=2+1 cold_after=0")
    counted(lambda cold: cold["coded"] == 32 * MIB and not cold["queued"])
    used = max(server["used"] for server in json.loads(zabfs("data", "list", "--json"))) / MIB
    limit(used + 2, used + 4)
    until(lambda: run("snapshot", "restore", "/", "before", "file", "--no-snapshot", "--dry-run").returncode)
    assert "of space in pool" in failure("snapshot", "restore", "/", "before", "file", "--no-snapshot")
    verify()


def test_a_restore_undoes_a_punch_that_ran_out_of_space():
    limit(34, 38)
    configure("erasure=4+2 cold_after=0")
    store("file", 32)
    at_rest(32 * MIB)
    zabfs("snapshot", "create", "/", "before")
    write_until_full("filler")
    before = (A / "file").stat().st_mtime_ns
    shell("! fallocate -p -o 1 -l 30M a/file", HERE)
    assert (A / "file").stat().st_mtime_ns > before
    (A / "filler").unlink()
    limit(200, 220)
    until(lambda: not run("snapshot", "restore", "/", "before", "file").returncode)
    verify()


def test_a_copy_onto_a_file_waits_for_the_space_of_its_old_contents():
    configure("erasure=4+2 cold_after=0")
    store("file", 32)
    at_rest(32 * MIB)
    # Only now: until they are converted, the file's replicas may not fit.
    limit(18, 20)
    write_until_full("filler")
    shell("head -c 3M /dev/urandom > local/file; cp local/file a/file; sync a/file", HERE)
    verify()
    emptying = "until [ -e refused ]; do : > a/status; sleep 0.5; done &"
    filling = "timeout 120 dd if=/dev/urandom of=a/file bs=1M 2> error"
    shell(f"{emptying} {filling} || true; touch refused; wait; grep 'No space' error", HERE)


def test_a_store_that_was_given_up_is_taken_back_by_hand():
    for server in range(1, 7):
        zabfs("data", "class", str(server), "ssd" if server < 4 else "hdd")
    configure("class=ssd cold_class=hdd erasure=2+1 cold_after=0")
    store("file", 8)
    at_rest(8 * MIB)
    stop(4, 5)
    counted(lambda cold: cold["unavailable"])
    for server in (4, 5):
        zabfs("data", "lost", str(server), "--yes-i-accept-data-loss")
    zabfs("data", "remove", "5")
    counted(lambda cold: cold["lost"] == 8 * MIB)
    assert "--take-back" in zabfs("status")
    assert "never was" in failure("data", "take-back", "9")
    assert "is running" in failure("data", "take-back", "6")
    zabfs("data", "take-back", "5")
    start(5)
    counted(lambda cold: cold["degraded"] == 8 * MIB)
    verify()
