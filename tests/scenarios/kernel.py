"""What the kernel leaves to the file system, or does behind its back."""

import fcntl
import mmap
import os
import signal
import struct
import subprocess
import time
from pathlib import Path

from scenario import (
    Actor,
    expect,
    in_parallel,
    main,
    named_lock,
    outcome,
    sized,
    wait_until,
)

CAPABILITIES = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)
NOBODY = 65534


def lock_now(how, fd):
    if how == "flock":
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    else:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))


def a_lock_is_free_once_close_has_returned(a, b):
    (a / "lock").touch()
    for second in (a, b):
        for how in ("flock", "ofd"):
            for _ in range(sized(20, 50)):
                for fd in [os.open(side / "lock", os.O_RDWR) for side in (a, second)]:
                    lock_now(how, fd)
                    os.close(fd)
        for side in (a, second) * sized(20, 50):
            os.close(os.open(named_lock(side, "closed"), os.O_WRONLY | os.O_NONBLOCK))
    held = os.open(a / "lock", os.O_RDWR)
    lock_now("flock", held)
    expect(outcome(lock_now, "flock", os.open(b / "lock", os.O_RDWR)), "EAGAIN", "a lock that is held")


def append_records(path, letter, piece, records):
    fd = os.open(path, os.O_WRONLY | os.O_APPEND)
    for _ in range(records):
        # Separate objects, each of which the kernel gives pages of their own.
        os.writev(fd, [bytearray(letter * piece) for _ in range(1024)])


def a_writev_is_appended_as_a_whole(a, b):
    if "is split" in (a.parent / ".zabfs/status").read_text():
        expect(Path("/proc/sys/fs/fuse/max_pages_limit").exists(), False, "the kernel's limit can be raised")
        return
    for piece, records in ((16, 60), (1024, 8)):
        (a / "log").write_bytes(b"")
        in_parallel(*((append_records, side / "log", letter, piece, records) for side, letter in ((a, b"a"), (b, b"b"))))
        log, length = (a / "log").read_bytes(), 1024 * piece
        torn = [at for at in range(0, len(log), length) if len(set(log[at : at + length])) != 1]
        expect((torn, len(log)), ([], 2 * records * length), "torn records, and the size")


def every_write_drops_capabilities(a, b):
    for size in (100, 100_000):
        path = a / str(size)
        path.write_bytes(b"x" * size)
        os.chmod(path, 0o4755)
        overwriting, appending = os.open(path, os.O_WRONLY), os.open(path, os.O_WRONLY | os.O_APPEND)
        for fd in (overwriting, appending):
            for side in (a, b):
                # Enough writes for the mount to stop committing each.
                for _ in range(8):
                    os.write(fd, b"y")
                os.setxattr(side / path.name, "security.capability", CAPABILITIES)
                os.stat(b / path.name)
                expect(os.listxattr(b / path.name), ["security.capability"], "after earlier writes")
                os.write(fd, b"y")
                expect(os.listxattr(b / path.name), [], f"after root's write to {size} bytes")
        os.setxattr(path, "security.capability", CAPABILITIES)
        os.truncate(path, 50)
        expect(os.listxattr(b / path.name), [], "after a truncation")
        expect(os.stat(b / path.name).st_mode & 0o7777, 0o4755, "root's writes leave setuid")


def list_as_nobody(path):
    fd = os.open(path, os.O_RDONLY)
    os.setuid(NOBODY)
    yield os.listxattr(fd)


def trusted_attributes_are_listed_to_administrators_only(a, _):
    (a / "file").touch()
    for name in ("trusted.secret", "user.plain"):
        os.setxattr(a / "file", name, b"")
    expect(sorted(os.listxattr(a / "file")), ["trusted.secret", "user.plain"], "root's listing")
    expect(Actor(list_as_nobody, a / "file").step(), ["user.plain"], "an ordinary user's listing")


def appender(path, flags):
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | flags)
    yield "open"
    yield outcome(os.write, fd, b"x")


class Frozen:
    def __init__(self, pids):
        self.pids = [int(pid) for pid in pids.split(",")]

    def __enter__(self):
        for pid in self.pids:
            os.kill(pid, signal.SIGSTOP)

    def __exit__(self, *_):
        for pid in self.pids:
            os.kill(pid, signal.SIGCONT)


def queued_appenders_share_one_timeout(a, _, seconds, data_servers, flags):
    (a / "log").write_bytes(bytes(100_000))
    appenders = [Actor(appender, a / "log", int(flags)) for _ in range(6)]
    expect({actor.step() for actor in appenders}, {"open"}, "opening")
    with Frozen(data_servers):
        began = time.monotonic()
        for actor in appenders:
            actor.begin()
        expect({actor.result() for actor in appenders}, {"ETIMEDOUT"}, "appending")
        timeouts = (time.monotonic() - began) / float(seconds)
    expect(timeouts < 4, True, f"six appenders waited for {timeouts:.1f} timeouts")


def a_timeout_leaves_mounts_below_the_name(a, _, metadata_servers):
    below = a / "below"
    below.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", below], check=True)
    with Frozen(metadata_servers):
        wait_until("the lookup fails", lambda: outcome(os.stat, below) != "ok")
        expect(outcome(os.stat, below), "ENOMEM", "the lookup on an old kernel")
        expect(outcome(os.stat, a.parent / "other"), "ETIMEDOUT", "the lookup of another name")
    expect(f" {below} " in Path("/proc/self/mountinfo").read_text(), True, "the mount below is there")
    subprocess.run(["umount", below], check=True)


def count_under_lock(path):
    fd = os.open(path, os.O_RDWR)
    view = mmap.mmap(fd, 0)
    fcntl.flock(fd, fcntl.LOCK_EX)
    view[:: mmap.PAGESIZE] = b"m" * (len(view) // mmap.PAGESIZE)
    yield "stored"
    yield outcome(fcntl.flock, fd, fcntl.LOCK_UN)


def is_waiting_in_the_kernel(pid):
    states = (task.joinpath("stat").read_text().rpartition(") ")[2][0] for task in Path(f"/proc/{pid}/task").iterdir())
    return "D" in states


def a_mount_killed_while_it_flushes_pages_lets_go(a, _, mount_pid, data_servers):
    (a / "file").write_bytes(bytes(1 << 20))
    actor = Actor(count_under_lock, a / "file")
    expect(actor.step(), "stored", "the program")
    with Frozen(data_servers):
        actor.begin()
        wait_until("the mount waits for its own write-back", lambda: is_waiting_in_the_kernel(mount_pid))
        os.kill(int(mount_pid), signal.SIGKILL)
        expect(actor.result() in ("ENOTCONN", "ECONNABORTED"), True, "the unlock fails")


if __name__ == "__main__":
    main(globals())
