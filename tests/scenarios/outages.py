"""A silent mount, and one that has lost its session. The first mount has cache=full and a short session timeout."""

import ctypes
import fcntl
import json
import mmap
import os
import re
import subprocess
from pathlib import Path

from caching import frozen
from deferral import sync
from scenario import Actor, expect, main, outcome, wait_until


def zabfs(command, *arguments):
    binary, cluster = command.split(",")
    environment = {**os.environ, "ZABFS_DIR": cluster}
    return subprocess.run([binary, *map(str, arguments)], env=environment, capture_output=True, text=True, check=False)


def stale_sessions(command):
    sessions = json.loads(zabfs(command, "session", "list", "--json").stdout)
    return [session for session in sessions if session["stale"]]


def watcher(command):
    """A function that waits until a session is stale. A process that is started later would flush the caller's files."""
    script = 'read -r _; until "$0" session list --dir "$1" | grep -q stale; do sleep 0.1; done'
    process = subprocess.Popen(["sh", "-c", script, *command.split(",")], stdin=subprocess.PIPE)
    return lambda: process.communicate(b"\n", timeout=60)


def silence_costs_nothing(a, b, mount, command):
    (a / "job").mkdir()
    (b / "removed").write_bytes(b"removed")
    wait_until_stale = watcher(command)
    locked, nameless = (os.open(a / name, os.O_RDWR | os.O_CREAT) for name in ("locked", "nameless"))
    fcntl.flock(locked, fcntl.LOCK_EX)
    os.write(nameless, b"nameless")
    os.unlink(a / "nameless")
    sync(a)
    # This takes the leases on everything but the job's directory.
    for name in os.listdir(b):
        if name != "job":
            os.stat(b / name)
    for number in range(20):
        (a / f"job/{number}").write_bytes(b"part" * 10 ** (number % 5))
    removed = os.open(a / "removed", os.O_RDONLY)
    with frozen(mount):
        wait_until_stale()
        os.unlink(b / "removed")
    os.fsync(nameless)
    expect([os.pread(fd, 99, 0) for fd in (nameless, removed)], [b"nameless", b"removed"], "the files without a name")
    for number in range(20):
        expect((b / f"job/{number}").read_bytes(), b"part" * 10 ** (number % 5), f"part {number}")
    with open(b / "locked") as other:
        expect(outcome(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB), "EAGAIN", "a lock after the silence")
    expect(stale_sessions(command), [], "stale sessions")


def reports_leave_a_silent_mount_alone(a, b, mount, command):
    def work(directory):
        log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.write(log, b"x" * 100_000)
        os.fsync(log)
        fcntl.flock(log, fcntl.LOCK_EX)
        for number in range(20):
            (directory / str(number)).write_text("deferred")
        yield os.write(log, b"early")
        os.write(log, b"late")
        yield outcome(os.fsync, log)

    (a / "job").mkdir()
    worker = Actor(work, a / "job")
    worker.step()
    backup = b.parent.parent / "silent.bak"
    with frozen(mount):
        totals = ["quota get /", f"quota get /{b.name}/job"]
        others = [f"quota list /{b.name}/job", "trash list", "trash size", "fsck", "locks", "top -n 1", "status"]
        for line in (f"metadata backup {backup}", *totals, *others):
            ran = zabfs(command, *line.split())
            expect(ran.returncode, 0, f"the status of {line}, which says {ran.stdout}{ran.stderr}")
            expect(len(stale_sessions(command)), 1, f"stale sessions after {line}")
            if line not in others:
                expect(f"({a.parent} on " in ran.stderr, True, f"whether {line} names the mount in {ran.stderr}")
        os.getxattr(b.parent, "zabfs.rbytes")
        expect(len(stale_sessions(command)), 1, "stale sessions")
    expect(worker.step(), "ok", "fsync after the silence")
    worker.stop()
    expect(((b / "job/log").read_bytes()[100_000:], len(os.listdir(b / "job"))), (b"earlylate", 21), "the work")


def a_loss_stops_the_mount(a, b, mount, command, rescue):
    (a / "kept").write_bytes(b"kept")
    # Repeated if the mount commits before it is stopped.
    for attempt in map(str, range(10)):
        (a / attempt).mkdir()
        sync(a)
        untouched = os.open(a / "kept", os.O_RDWR)
        (a / attempt / "dropped").write_bytes(b"dropped")
        with frozen(mount):
            if not os.listdir(b / attempt):
                break
    else:
        raise AssertionError("nothing was deferred")
    expect(outcome(os.unlink, a / "kept"), "EROFS", "a removal after the loss")
    expect([outcome(os.fsync, untouched), outcome(sync, a), outcome(sync, a)], ["EIO"] * 3, "syncs")
    expect(os.pread(untouched, 9, 0), b"kept", "a file that has lost nothing")
    wait_until("status says where the files are", lambda: rescue in zabfs(command, "status").stdout)
    (saved,) = Path(rescue).iterdir()
    expect(saved.stat().st_mode & 0o777, 0o700, "the mode of the saved work")
    expect((saved / "whole" / a.name / attempt / "dropped").read_bytes(), b"dropped", "the saved file")
    expect(f"/{a.name}/{attempt}/dropped" in (saved / "changes.txt").read_text(), True, "the list names it")
    expect("zabfs resume" in zabfs(command, "umount", a.parent).stderr, True, "umount refuses, and says why")
    expect(zabfs(command, "resume", a.parent).returncode, 0, "the exit status of resume")
    os.pwrite(untouched, b"more", 4)
    os.fsync(untouched)
    expect(((b / "kept").read_bytes(), os.listdir(b / attempt)), (b"keptmore", []), "the tree after resume")
    wait_until("status forgets the stop", lambda: rescue not in zabfs(command, "status").stdout)


def attributes_follow_their_files_writes(a, b, mount):
    files = {name: os.open(a / name, os.O_WRONLY | os.O_CREAT) for name in ("marked", "unmarked")}
    os.setxattr(files["unmarked"], "user.partial", b"")
    directory = os.open(a, os.O_RDONLY)
    for fd in [*files.values()] * 2:
        os.write(fd, b"part")
    os.setxattr(files["marked"], "user.whole", b"")
    os.removexattr(files["unmarked"], "user.partial")
    os.fsync(directory)
    with frozen(mount):
        found = [(os.listxattr(b / name), (b / name).read_bytes()) for name in files]
    expect(found, [(["user.whole"], b"partpart"), ([], b"partpart")], "the files without their mount")


def exec_waits_for_its_close(a, b, server):
    """Meanwhile the kernel blocks whoever reads most of that process's files in /proc."""
    (a / "f").write_bytes(b"x" * 100_000)
    sync(a)
    with open(a / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
        pages[0] = ord("y")
        with frozen(server):
            if not (child := os.fork()):
                os.execv("/bin/true", ["true"])
            waiting, slow = a.parent / ".zabfs/waiting", rf"FLUSH .* pid {child} for [2-9]"
            wait_until("the mount reports the close", lambda: re.search(slow, waiting.read_text()))
        expect(os.waitpid(child, 0)[1], 0, "the program's exit status")
    expect((b / "f").read_bytes()[:2], b"yx", "the stored byte")


def syncfs_commits(a, b, mount):
    """On a kernel that does not forward syncfs, the mount has to say so."""
    status = (a.parent / ".zabfs/status").read_text()
    if "sync and syncfs wait" not in status:
        release = tuple(int(part) for part in os.uname().release.split("-")[0].split(".")[:2])
        expect((release < (6, 18), "syncfs" in status), (True, True), f"an old kernel, and {status!r}")
        return
    directory = os.open(a, os.O_RDONLY)
    for number in range(10):
        (a / str(number)).write_bytes(b"synced" * 10_000)
    expect(ctypes.CDLL(None).syncfs(directory), 0, "the result of syncfs")
    with frozen(mount):
        expect([(b / str(number)).stat().st_size for number in range(10)], [60_000] * 10, "sizes without the mount")


def a_snapshot_spares_a_silent_writer(a, b, mount, command):
    def write(path):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT)
        os.write(fd, b"x" * 100_000)
        os.fsync(fd)
        yield os.pwrite(fd, b"late", 0)
        os.pwrite(fd, b"last", 99_998)
        os.fsync(fd)

    writer = Actor(write, a / "log")
    writer.step()
    with frozen(mount):
        taken = zabfs(command, "snapshot", "create", f"/{b.name}", "paused")
        expect(taken.returncode, 0, taken.stderr)
        restored = zabfs(command, "snapshot", "restore", f"/{b.name}", "paused")
        expect((restored.returncode, "the silent session" in restored.stderr), (1, True), restored.stderr)
    writer.step()
    writer.stop()
    expect((b / "log").read_bytes().replace(b"x", b""), b"latelast", "the live file")
    expect((b / ".snap/paused/log").read_bytes()[4:], b"x" * 99_996, "the snapshot")


if __name__ == "__main__":
    main(globals())
