"""A process that lost a lock changes nothing more."""

import fcntl
import mmap
import os
import re
import signal
import subprocess
from pathlib import Path

from scenario import Actor, expect, main, named_lock, outcome, wait_until


def take(how, side):
    if how == "named":
        return os.open(named_lock(side, side.name), os.O_RDWR)
    fd = os.open(side / f"{how}.lock", os.O_RDWR | os.O_CREAT)
    getattr(fcntl, how)(fd, fcntl.LOCK_EX)
    return fd


def write_through_a_child(path, lock):
    """A child that has inherited the descriptor, or not."""
    inherited = () if lock is None else (lock,)
    child = subprocess.run(["sh", "-c", 'echo child >> "$0"', path], pass_fds=inherited, capture_output=True, check=False)
    return "ok" if child.returncode == 0 else "refused"


def holder(how, side):
    data, scratch = side / f"{how}.data", side / f"{how}.scratch"
    lock = take(how, side)
    fd = os.open(data, os.O_RDWR)
    view = mmap.mmap(fd, 0)
    # Last: starting a child or closing a descriptor would write the page back.
    view[0] = ord("m")
    yield "holding"
    changes = {
        "pwrite": lambda: os.pwrite(fd, b"old", 0),
        "fresh open": lambda: os.pwrite(os.open(data, os.O_WRONLY), b"old", 0),
        "O_TRUNC": lambda: os.open(data, os.O_WRONLY | os.O_TRUNC),
        "ftruncate": lambda: os.ftruncate(fd, 0),
        "create": lambda: os.open(side / f"{how}.new", os.O_WRONLY | os.O_CREAT),
        "rename": lambda: os.rename(scratch, data),
        "unlink": lambda: os.unlink(data),
        "mkdir": lambda: os.mkdir(side / f"{how}.new"),
        "link": lambda: os.link(data, side / f"{how}.new"),
        "chmod": lambda: os.chmod(data, 0),
        "setxattr": lambda: os.setxattr(data, "user.x", b""),
        "fallocate": lambda: os.posix_fallocate(fd, 0, 10_000),
        "breaking a lock": lambda: os.unlink(named_lock(side, side.name)),
    }
    first = outcome(changes["rename"])
    dirty = outcome(view.flush)
    view[1] = ord("m")
    later = outcome(view.flush)
    yield (
        {first} | {outcome(change) for change in changes.values()},
        (dirty, later),
        (write_through_a_child(scratch, lock), write_through_a_child(scratch, None)),
        os.pread(fd, 3, 0),
    )
    view[2] = ord("m")
    os.close(lock)
    lock = take(how, side)
    os.pwrite(fd, b"!", 3)
    view[4] = ord("m")
    view.close()
    yield "recovered"


def is_dirty(path):
    """Whether this process has a mapped page of the file that the kernel has not begun to write back."""
    mapping = Path("/proc/self/smaps").read_text().split(f"{path}\n")[1].split("VmFlags")[0]
    return bool(re.search(r"_Dirty: +[1-9]", mapping))


def bystander(path, is_written_back):
    path.write_bytes(b"..")
    with open(path, "r+b", buffering=0) as file:
        view = mmap.mmap(file.fileno(), 0)
        view[0] = ord("m")
        yield "mapped"
        if is_written_back:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        yield is_dirty(path)
        synced = outcome(view.flush)
        os.pwrite(file.fileno(), b"w", 1)
        yield synced, path.read_bytes()


def check_bystander(actor, was_dirty):
    """A write-back during the freeze is a call in flight, and may fail. The kernel starts one when other programs write much."""
    synced, contents = actor.step()
    print(f"dirty: {was_dirty}, msync: {synced}")
    if was_dirty or synced == "ok":
        expect((synced, contents), ("ok", b"mw"), "the bystander's changes")
    else:
        expect((synced, contents[1:]), ("EIO", b"w"), "the bystander's changes after an early write-back")


def successor(how, side):
    """Takes the lock on the old holder's mount, while the old descriptor is still open."""
    lock = take(how, side)
    (side / f"{how}.successor").write_bytes(b"written")
    os.close(lock)
    yield "written"


def start_holder(how, side):
    (side / f"{how}.data").write_bytes(b"." * 100)
    (side / f"{how}.scratch").write_bytes(b"old")
    actor = Actor(holder, how, side)
    expect(actor.step(), "holding", how)
    return actor


def overwrite(how, side):
    lock = take(how, side)
    with open(side / f"{how}.data", "r+b") as file:
        file.write(b"new")
    os.close(lock)


def check_fenced(how, actor, a, b):
    wanted = ({"ESTALE"}, ("EIO", "EIO"), ("refused", "ok"), b"new")
    expect(actor.result(), wanted, f"changes after the loss of a {how} lock")
    next_holder = Actor(successor, how, a)
    expect(next_holder.step(), "written", f"the next holder of {how}")
    next_holder.stop()
    expect(actor.step(), "recovered", how)
    actor.stop()
    expect((b / f"{how}.data").read_bytes()[:6], b"new!m.", f"the file under {how}")


def a_frozen_mount(a, b, mount_pid):
    others = [Actor(bystander, a / f"bystander-{early}", early) for early in (False, True)]
    expect([other.step() for other in others], ["mapped"] * 2, "the bystanders")
    holders = {how: start_holder(how, a) for how in ("flock", "lockf", "named")}
    os.kill(int(mount_pid), signal.SIGSTOP)
    try:
        for how in holders:
            overwrite(how, b)
        dirty = [other.step() for other in others]
        expect(dirty[1], False, "a page is dirty after its write-back began")
        # Their requests are queued before the mount can have heard of its expiry.
        for actor in holders.values():
            actor.begin()
    finally:
        os.kill(int(mount_pid), signal.SIGCONT)
    for how, actor in holders.items():
        check_fenced(how, actor, a, b)
    for other, was_dirty in zip(others, dirty, strict=True):
        check_bystander(other, was_dirty)


def a_lock_broken_from_another_mount(a, b):
    actor = start_holder("named", a)
    os.unlink(named_lock(b, b.name))
    overwrite("named", b)
    actor.begin()
    check_fenced("named", actor, a, b)


def a_lock_broken_on_its_own_mount(a, _):
    a_lock_broken_from_another_mount(a, a)


def a_holder_that_removes_its_lock_goes_on(a, b):
    script = 'exec 9> "$0"; rm "$0"; echo written > "$1"; exec 8> "$2"'
    subprocess.run(["sh", "-ec", script, named_lock(a, a.name), a / "file", named_lock(b, b.name)], check=True)
    expect((b / "file").read_text(), "written\n", "the file")


def a_broken_lock_waits_for_its_frozen_holder(a, b, mount_pid):
    actor = start_holder("named", a)
    lock = named_lock(b, b.name)
    os.kill(int(mount_pid), signal.SIGSTOP)
    try:
        os.unlink(lock)
        expect("holder" in lock.read_text(), False, "the broken lock shows a holder")
        expect(outcome(os.open, lock, os.O_WRONLY | os.O_NONBLOCK), "EAGAIN", "before the holder's mount confirms")
    finally:
        os.kill(int(mount_pid), signal.SIGCONT)
    wait_until("the lock is free", lambda: lock.name not in os.listdir(lock.parent))
    overwrite("named", b)
    actor.begin()
    check_fenced("named", actor, a, b)


if __name__ == "__main__":
    main(globals())
