"""Checks of access on one mount, after `chmod` or `chown` on another."""

import ctypes
import mmap
import multiprocessing
import os
import re
import signal
import struct
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from scenario import Actor, expect, main, named_lock, outcome, sized, wait_until
from unseen import LIBC, MIB, NO_HANDLES, container, spin, starve

USER, OTHER, GROUP = 65534, 65533, 65532
ACL = struct.pack("<I" + "HHi" * 3, 2, 0x01, 7, -1, 0x04, 7, -1, 0x20, 7, -1)


def become_user(directory):
    os.chdir(directory)
    os.setgroups([GROUP])
    os.setgid(USER)
    os.setuid(USER)


def access(path, wanted):
    if LIBC.access(path.encode(), wanted):
        raise OSError(ctypes.get_errno(), path)


@contextmanager
def beside(*calls):
    """Runs each (function, arguments...) in a process. The function's last argument tells it when to end."""
    done = multiprocessing.Event()
    processes = [multiprocessing.Process(target=call[0], args=(*call[1:], done), daemon=True) for call in calls]
    for process in processes:
        process.start()
    try:
        yield
    finally:
        done.set()
    for process in processes:
        process.join()
        expect(process.exitcode, 0, "exit code of a parallel process")


def paths(a, b, command):
    """The directory at its ordinary path and in a fenced view, and whether that mount sees its callers."""
    with open(named_lock(b, b.name), "r+") as lock, container(b, command, *NO_HANDLES) as (inner, _):
        view = f".zabfs/fenced/{b.name}/{lock.read().strip()}/{b.name}"
        for directory, is_seen in ((a, True), (inner.parent, False)):
            yield directory, is_seen
            yield directory.parent / view, is_seen


# The kernel compares owners for these without asking. With the error for others.
OWNERS_CALLS = {
    "chmod": (lambda _: os.chmod("f", 0o4777), "EPERM"),
    "link": (lambda _: os.link("f", "other"), "EPERM"),
    "unlink": (lambda _: os.unlink("f"), "EPERM"),
    "rename": (lambda _: os.rename("f", "other"), "EPERM"),
    "fchmod": (lambda fd: os.chmod(fd, 0o4777), "EPERM"),
    "fchown": (lambda fd: os.chown(fd, USER, GROUP), "EPERM"),
    "futimens": (lambda fd: os.utime(fd, (1, 1)), "EPERM"),
    "futimens to now": (os.utime, "EACCES"),
    "fsetxattr": (lambda fd: os.setxattr(fd, "system.posix_acl_access", ACL), "EPERM"),
}


def after_chown(directory, b, owners, call, enter=become_user):
    """The outcome of a call by a file's first owner, and the file's mode afterwards."""

    def call_later():
        enter(directory / place.name)
        fd = os.open("f", os.O_RDONLY)
        yield os.stat("f").st_uid
        yield outcome(call, fd)
        yield outcome(call, fd)

    place = Path(tempfile.mkdtemp(dir=b))
    place.chmod(0o1777)
    with open(place / "f", "wb") as file:
        os.chmod(file.fileno(), 0o644)
        os.chown(file.fileno(), USER, USER)
        user = Actor(call_later)
        expect(user.step(), USER, "the first owner")
        os.chown(file.fileno(), *owners)
        outcomes = [user.step()]
        if outcomes == ["ESTALE"]:
            outcomes.append(user.step())
        user.stop()
        return outcomes, os.stat(file.fileno()).st_mode & 0o7777


def a_former_owner_changes_nothing(a, b, command):
    protects_links = Path("/proc/sys/fs/protected_hardlinks").read_text() == "1\n"
    for directory, is_seen in paths(a, b, command):
        repeated = [] if is_seen else ["ESTALE"]
        for title, (call, error) in OWNERS_CALLS.items():
            subject = f"{title} in {directory}"
            wanted = [*repeated, error] if title.startswith("f") else [error]
            if title != "link" or protects_links:
                expect(after_chown(directory, b, (OTHER, OTHER), call), (wanted, 0o644), subject)
            expect(after_chown(directory, b, (USER, OTHER), call)[0][-1], "ok", f"the owner's {subject}")
            expect(after_chown(directory, b, (OTHER, OTHER), call, os.chdir)[0], ["ok"], f"root's {subject}")
        for group, mode in ((OTHER, 0o755), (GROUP, 0o2755)):
            found = after_chown(directory, b, (USER, group), lambda fd: os.chmod(fd, 0o2755))
            expect(found, ([*repeated, "ok"], mode), f"setgid for group {group} in {directory}")


def a_queue_follows_too(a, b, command):
    """A mount learns of these changes a moment later. The queue's second name shows when it has."""

    def produce(path, done):
        with open(path, "wb", buffering=0) as queue:
            while not done.is_set():
                queue.write(b"record\n")

    def use(directory):
        become_user(directory)
        fd = os.open(b.name, os.O_WRONLY)
        yield
        yield outcome(os.chmod, fd, 0o666)
        while True:
            yield outcome(access, b.name, os.W_OK)

    def change(special, owner, mode):
        elsewhere, witness = b.parent / ".zabfs/queues" / b.name, special / "work" / b.name
        os.chown(elsewhere, owner, owner)
        elsewhere.chmod(mode)
        wait_until("the change arrives", lambda: witness.stat().st_mode & 0o777 == mode)

    with container(b, command, *NO_HANDLES) as (inner, _):
        for special, refusal in ((a.parent / ".zabfs", "EPERM"), (inner.parents[1] / ".zabfs", "ESTALE")):
            change(special, USER, 0o640)
            user = Actor(use, special / "queues")
            user.step()
            change(special, OTHER, 0o600)
            expect(user.step(), refusal, "the former owner's fchmod")
            with beside((produce, special / "queues" / b.name)):
                for mode, wanted in [(0o622, "ok"), (0o600, "EACCES")] * sized(5, 100):
                    change(special, OTHER, mode)
                    expect(user.step(), wanted, f"access with mode {mode:o} in {special}")
            user.stop()


def a_racing_owner_makes_no_setuid_file_for_root(a, b):
    def keep_trying():
        become_user(a)
        while True:
            fd = os.open("f", os.O_RDONLY)
            while (result := outcome(os.chmod, fd, 0o4755)) == "ok":
                pass
            os.close(fd)
            yield result

    (b / "f").touch()
    user = Actor(keep_trying)
    for _ in range(sized(20, 300)):
        os.chown(b / "f", USER, USER)
        user.begin()
        wait_until("the file is setuid", lambda: (b / "f").stat().st_mode & 0o4000)
        os.chown(b / "f", 0, 0)
        expect((user.result(), (b / "f").stat().st_mode & 0o7777), ("EPERM", 0o755), "the last chmod, and the mode")
    user.stop()


def toggle_and_check(directory, elsewhere, rounds):
    def check():
        become_user(directory)
        while True:
            yield outcome(access, elsewhere.name, os.W_OK)

    user = Actor(check)
    for mode, wanted in [(0o755, "EACCES"), (0o777, "ok")] * rounds:
        elsewhere.chmod(mode)
        for _ in range(5):
            expect(user.step(), wanted, f"access with mode {mode:o} in {directory}")
    user.stop()


def repeat_starved(call, path, done):
    fd = os.open(path, os.O_RDONLY)
    starve()
    while not done.is_set():
        call(fd)


def a_starved_stat_keeps_no_old_mode_of_a_directory(a, b, command):
    (b / "d").mkdir()
    for directory, _ in paths(a, b, command):
        with beside((spin,), *[(repeat_starved, os.stat, directory / "d")] * 8):
            toggle_and_check(directory, b / "d", sized(20, 300))


def a_starved_touch_brings_no_old_mode_back(a, b, command):
    (b / "d").mkdir()
    for directory, _ in paths(a, b, command):
        for name in "fd":
            with beside((spin,), (repeat_starved, os.utime, directory / name)):
                toggle_and_check(directory, b / name, sized(3, 20))


def allocations_keep_no_old_mode(a, b, command):
    """The kernel takes no attributes during one, and the next follows at once."""

    def allocate(path, done):
        fd, size = os.open(path, os.O_WRONLY), 1
        while not done.is_set():
            size += 1
            os.posix_fallocate(fd, 0, size)

    for directory, _ in paths(a, b, command):
        with beside((allocate, directory / "f")):
            toggle_and_check(directory, b / "f", sized(3, 50))


def check_during_an_outage(a, data_server, blocked, change, seconds=15):
    """A user checks the mode of `f` after `change`, while the call `blocked` waits for the data server. Returns both results."""

    def check():
        become_user(a)
        while True:
            yield outcome(access, "f", os.W_OK), outcome(access, "f", os.X_OK)

    def waits(operation):
        waiting = (a.parent / ".zabfs/waiting").read_text()
        return [float(seconds) for seconds in re.findall(rf"{operation} inode .* for ([0-9.]+) s", waiting)]

    operation, *call = blocked
    user = Actor(check)
    expect(user.step(), ("ok", "ok"), "the checks before")
    with ThreadPoolExecutor() as threads:
        os.kill(int(data_server), signal.SIGSTOP)
        try:
            wait_until("the server stops", lambda: "State:\tT" in Path(f"/proc/{data_server}/status").read_text())
            calling = threads.submit(*call)
            wait_until(f"{operation} waits", lambda: waits(operation))
            change()
            user.begin()
            # Longer than all attempts at a correction may take.
            wait_until("the check waits or ends", lambda: user.pipe.poll() or max([0, *waits("GETATTR")]) > seconds)
        finally:
            os.kill(int(data_server), signal.SIGCONT)
        results = user.result(), calling.result()
    user.stop()
    return results


def write_chunks(path):
    with open(path, "wb", buffering=0) as written:
        written.write(b"x" * MIB)
        os.fsync(written)


def a_check_waits_for_a_blocked_resize(a, b, data_server):
    """A copy waits for its source, so its target has no lease that would hold up the `chmod`."""
    write_chunks(b / "source")
    (b / "f").touch()
    (b / "f").chmod(0o777)
    with open(a / "source", "rb") as source, open(a / "f", "r+b") as target:
        copy = ("COPY_FILE_RANGE", os.copy_file_range, source.fileno(), target.fileno(), 100)
        results = check_during_an_outage(a, data_server, copy, lambda: (b / "f").chmod(0o644))
    expect(results, (("EACCES", "EACCES"), 100), "the checks after chmod, and the copy")


def a_check_waits_for_a_blocked_fill(a, b, data_server):
    """The kernel takes the last mode only with a size, and that waits for the page which a reader has locked."""

    def kernel_size():
        return int(subprocess.check_output(["stat", "--cached=always", "--format=%s", "-"], stdin=file))

    def change():
        os.truncate(b / "f", 0)
        (b / "f").chmod(0o644)
        threads.submit(os.stat, a / "f")
        wait_until("the kernel takes the size", lambda: kernel_size() == 0)
        (b / "f").chmod(0o600)
        os.truncate(b / "f", 2 * MIB)

    write_chunks(b / "f")
    os.truncate(b / "f", MIB - 8)
    (b / "f").chmod(0o777)
    with open(a / "f", "rb") as file, ThreadPoolExecutor() as threads:
        last_page = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))[-8:]
        # A fault in a system call does not stop Python's other threads.
        fault = ("READ", outcome, os.write, os.pipe()[1], last_page)
        # The kernel repeats a call that was refused.
        checks, _ = check_during_an_outage(a, data_server, fault, change, seconds=40)
    expect(checks, ("EACCES", "EACCES"), "the checks after chmod")


if __name__ == "__main__":
    main(globals())
