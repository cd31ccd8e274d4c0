"""Each shipped alert fires for a cluster that is in its state. `test_slow_alerts.py` has the states that take minutes.

The cluster's data servers have a capacity of 400 MiB, and are not marked out.
"""

import contextlib
import errno
import mmap
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import pytest
from prometheus import ALERTS, RULES, firing, scrape, wait_until_silent
from steps import cluster, eventually, pid_of, running, status
from support import TIMEOUT, error_of, run, zabfs

CLUSTER = Path(os.environ["ZABFS_DIR"])
MIB = 1 << 20


@pytest.fixture(autouse=True)
def healthy():
    """Starts the servers that the last test has killed."""
    cluster("up")
    zabfs("recovery", "wait")


def follower():
    return str(next(server["id"] for server in status()["metadata"] if server["role"] == "follower"))


def write(path, contents):
    with open(path, "ab", buffering=0) as file:
        while contents:
            contents = contents[file.write(contents) :]
        os.fsync(file.fileno())


def set_ratios(nearfull, full):
    """Lowers the ratios, and waits for a heartbeat of each data server, whose answer has them."""
    zabfs("data", "set-nearfull-ratio", str(nearfull))
    zabfs("data", "set-full-ratio", str(full))
    began = time.monotonic()

    def have_reported():
        elapsed = time.monotonic() - began
        return all(server["silent_ms"] < elapsed * 1000 for server in status()["data"])

    eventually(have_reported, bool)


def reset_ratios():
    zabfs("data", "set-full-ratio", "0.95")
    zabfs("data", "set-nearfull-ratio", "0.85")


@contextlib.contextmanager
def pool(mount, name, *flags):
    """A directory in a pool of its own."""
    zabfs("pool", "create", name, "--pg-num", "1", *flags)
    (mount / name).mkdir()
    os.setxattr(mount / name, "zabfs.pool", name.encode())
    yield mount / name
    cluster("up")
    shutil.rmtree(mount / name)
    eventually(lambda: run("pool", "remove", name).returncode, lambda code: code == 0)


def test_every_rule_has_a_test():
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*alerts.py"))
    assert len(ALERTS) == RULES.read_text().count("alert:")
    assert set(ALERTS) == set(re.findall(r'"(Zabfs\w+)"', tests))


def test_a_healthy_cluster_has_no_alert(a):
    write(a / "file", os.urandom(MIB))
    wait_until_silent(*ALERTS)


@pytest.mark.parametrize("size", [MIB, 70_000, 5 * MIB])
def test_a_full_pool(a, size):
    set_ratios(0.005, 0.0123)
    with firing("ZabfsDataServerNearlyFull", "ZabfsPoolFull"), pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        for _ in range(20 * MIB // size):
            write(a / "filler", os.urandom(size))
    assert b"is full" in run("status", "--check").stdout
    (a / "filler").unlink()
    wait_until_silent("ZabfsPoolFull")
    reset_ratios()


def test_data_servers_that_are_down(a):
    with pool(a, "coded", "--erasure", "3+1", "--cold-after", "0") as coded:
        write(coded / "file", os.urandom(MIB))
        eventually(scrape, lambda series: any(value >= MIB for name, value in series.items() if 'state="coded"' in name))
        with firing("ZabfsProcessUnreachable", "ZabfsDataServerDown", "ZabfsGroupsDegraded", "ZabfsStripesDegraded"):
            cluster("kill", "data", "1")
        with firing("ZabfsGroupsUnavailable", "ZabfsStripesUnreadable"):
            cluster("kill", "data", "2")


def test_metadata_servers_that_are_down():
    with firing("ZabfsMetadataServerDown"):
        cluster("kill", "metadata", follower())
    with firing("ZabfsNoLeader", "ZabfsMountDisconnected"):
        cluster("kill", "leader")


def test_frequent_elections():
    with firing("ZabfsFrequentElections") as history:
        for _ in range(4):
            cluster("kill", "leader")
            cluster("up")
            history.append(scrape())


def test_a_slow_metadata_disk(a):
    delay = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_exit=400000"]
    changes = running("bash", "-c", 'while touch "$0" && sync "$0"; do sleep 0.1; done', a / "touched")
    with changes, contextlib.ExitStack() as stack, firing("ZabfsMetadataDiskSlow"):
        stack.enter_context(running("strace", "-fqq", "-o", os.devnull, *delay, "-p", str(pid_of("metadata", follower()))))


def test_a_small_metadata_disk():
    server = follower()
    home = CLUSTER / f"metadata-{server}"
    with firing("ZabfsMetadataDiskNearlyFull"):
        cluster("kill", "metadata", server)
        move = 'cp -a "$0" "$0.copy"; mount -t tmpfs -o size=900M disk "$0"; cp -a "$0.copy/." "$0"'
        subprocess.run(["bash", "-ec", move, home], check=True, timeout=TIMEOUT)
        cluster("up")
    subprocess.run(["mount", "-o", "remount,size=4G", home], check=True, timeout=TIMEOUT)


def test_forgotten_maintenance():
    with firing("ZabfsMaintenanceForgotten"):
        zabfs("maintenance", "on", "data-1")
    zabfs("maintenance", "off", "data-1")


def test_rot_in_the_only_replica(a):
    contents = os.urandom(MIB)
    with pool(a, "single", "--size", "1", "--min-size", "1") as single:
        # Past the mount, which would cache it.
        zabfs("fs", "put", "-", "/single/file", stdin=contents)
        with firing("ZabfsCorruptBlocks", "ZabfsMountErrors", "ZabfsInconsistentObjects"):
            for path in CLUSTER.glob("data-*/store/extents.*"):
                with open(path, "r+b") as file, mmap.mmap(file.fileno(), 64 * MIB) as extents:
                    if (at := extents.find(contents[:64])) >= 0:
                        extents[at] ^= 1
            assert error_of((single / "file").read_bytes) == "EIO"
            zabfs("scrub", "start", "--deep")


def test_a_late_job(a):
    (a / "project").mkdir()
    with firing("ZabfsMirrorLate"):
        assert run("snapshot", "run", a / "project", "--name", "job", "--late-after", "1s", "--", "false").returncode == 1
    zabfs("snapshot", "mirrors", "--forget", "job:job")


def test_a_certificate_that_is_not_renewed(tmp_path):
    zabfs("token", "enable")
    token = zabfs("token", "create", "--role", "client", "--lifetime", "12s").strip()
    with firing("ZabfsCertificateExpiring"):
        zabfs("join", token, "--dir", tmp_path, "--name", "laptop")


def test_a_recovery_without_room(a):
    write(a / "large", os.urandom(40 * MIB))
    set_ratios(0.001, 0.002)
    with firing("ZabfsRecoveryStalled"):
        zabfs("data", "out", "1")
    zabfs("data", "in", "1")
    reset_ratios()


def test_a_stopped_mount(a):
    def lose_deferred_work():
        directory = Path(tempfile.mkdtemp(dir=a))
        for number in range(20):
            (directory / str(number)).write_text("deferred")
        cluster("kill", "mount", a, "STOP")
        try:
            zabfs("session", "evict", re.findall(rf"^ *(\d+) .*{a}", zabfs("session", "list"), re.MULTILINE)[0])
        finally:
            cluster("kill", "mount", a, "CONT")
        os.utime(a)

    with firing("ZabfsMountStopped"):
        # The mount stops when it learns of the eviction, which may be during any later call.
        eventually(lambda: error_of(lose_deferred_work), lambda error: error == "EROFS")
