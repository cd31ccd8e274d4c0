"""A `read` straight into a shared mapping, which pins the mapping's pages while it waits."""

import contextlib
import fcntl
import mmap
import os
import signal
import threading
from pathlib import Path

from scenario import expect, main, named_lock, outcome, wait_until

PAGE = 4096
RECORD = b"r" * (2 * PAGE)


@contextlib.contextmanager
def reading_into(view, a, b):
    """A read of RECORD into the mapping waits for as long as the block runs: its source is an empty queue."""
    here, there = (side.parent / ".zabfs/queues" / a.name for side in (a, b))
    source = os.open(here, os.O_RDONLY | os.O_CREAT)
    with memoryview(view)[100 : 100 + len(RECORD)] as buffer:
        reader = threading.Thread(target=os.readv, args=(source, [buffer]), daemon=True)
        reader.start()
        waiting = a.parent / ".zabfs/waiting"
        wait_until("the read waits", lambda: f" pid {reader.native_id} " in waiting.read_text() and is_asleep(reader))
        yield
        there.write_bytes(RECORD)
        reader.join()
    os.close(source)


def is_asleep(thread):
    """A page fault is listed as a READ too, but does not wait interruptibly."""
    return Path(f"/proc/self/task/{thread.native_id}/stat").read_text().rpartition(")")[2].split()[0] == "S"


def only_another_mounts_change_disturbs_a_read(a, b):
    def lock_and_unlock(path, fd):
        for how in (fcntl.flock, fcntl.lockf):
            how(fd, fcntl.LOCK_EX)
            how(fd, fcntl.LOCK_UN)
        named_lock(path.parent, "pinned").write_bytes(b"")

    def look_after_a_write(path, fd):
        os.pwrite(fd, b"w", 10 * PAGE)
        os.fsync(fd)
        expect(path.stat().st_mtime_ns, (b / path.name).stat().st_mtime_ns, "the mtime")
        list(map(os.DirEntry.stat, os.scandir(path.parent)))

    def open_in_every_mode(path, _):
        for flags in (os.O_RDONLY, os.O_WRONLY, os.O_RDWR):
            os.close(os.open(path, flags))

    disturbances = {
        "locks": lock_and_unlock,
        "touch": lambda path, _: os.utime(path),
        "sync": lambda path, _: (path.parent.parent / ".zabfs/sync").read_bytes(),
        "open": open_in_every_mode,
        "seek": lambda _, fd: os.lseek(fd, 0, os.SEEK_DATA),
        "stat": look_after_a_write,
        "stat-elsewhere": lambda path, _: (b / path.name).stat(),
    }
    for name, disturb in disturbances.items():
        (a / name).write_bytes(b"." * 100_000)
        with open(a / name, "r+b") as file, mmap.mmap(file.fileno(), 0) as view:
            with reading_into(view, a, b):
                view[20 * PAGE] = ord("m")
                disturb(a / name, file.fileno())
            view.flush()
        found = (b / name).read_bytes()
        expect((found.count(b"r"), found[20 * PAGE]), (len(RECORD), ord("m")), f"the bytes after {name}")


def resident_mib(pid):
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) >> 10


def evicted_baselines_cost_no_bytes(a, b, mount):
    size, early = 400 << 20, range(1 << 20, 20 << 20, 1 << 20)
    with open(a / "large", "wb") as file:
        file.write(b"." * (20 << 20))
        file.truncate(size)
    here, there = os.open(a / "large", os.O_RDWR), os.open(b / "large", os.O_RDWR)
    view = mmap.mmap(here, 0)
    with reading_into(view, a, b):
        expect({view[offset] for offset in early}, {ord(".")}, "early pages")
        # Zeros need no copy, so each page is changed.
        for offset in range(20 << 20, size, PAGE):
            view[offset] = 1
    view.flush()
    expect(resident_mib(mount) < 400, True, f"the mount has {resident_mib(mount)} MiB")
    for offset in early:
        view[offset] = ord("1")
    os.pwrite(here, b"H", early[0] + 1)
    for offset in early:
        os.pwrite(there, b"T", offset + 2)
    view.flush()
    found = [os.pread(there, 4, offset) for offset in early]
    expect((found[0], set(found[1:])), (b"1HT.", {b"1.T."}), "pages that were changed without a baseline")
    expect(os.pread(there, len(RECORD), 100) == RECORD, True, "the read has arrived")

    # The leader does not wait for a silent mount.
    expect({view[offset] for offset in early}, {ord("1")}, "early pages")
    expect({view[offset] for offset in range(20 << 20, size, PAGE)}, {1}, "later pages")
    for offset in early:
        view[offset] = ord("2")
    os.kill(int(mount), signal.SIGSTOP)
    os.pwrite(there, b"S", early[0] + 3)
    os.kill(int(mount), signal.SIGCONT)
    synced = outcome(view.flush)
    found = [os.pread(there, 4, offset) for offset in early]
    expect((synced, found[0]) in (("EIO", b"1HTS"), ("ok", b"2HTS")), True, f"a page that both changed: {synced}, {found[0]!r}")
    expect(set(found[1:]), {b"2.T."}, "the other pages")


if __name__ == "__main__":
    main(globals())
