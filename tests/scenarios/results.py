"""Calls whose results were false beside another mount, a mapping or a delay."""

import ctypes
import errno
import mmap
import multiprocessing
import os
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenario import Actor, expect, in_parallel, main, outcome, sized, wait_until

LIBC = ctypes.CDLL(None, use_errno=True)
MIB = 1 << 20


def a_rename_succeeds_once(a, b):
    jobs, start = sized(100, 1000), threading.Barrier(2)
    for name in ("todo", "doing"):
        (a / name).mkdir()
    for job in range(jobs):
        (a / f"todo/{job}").touch()

    def claims(side, job):
        start.wait(60)
        # The second worker comes a little later each time, so that it meets every step of the first.
        time.sleep(job % 20 / 4000 if side == b else 0.0025)
        return outcome(os.rename, side / f"todo/{job}", side / f"doing/{job}") == "ok"

    with ThreadPoolExecutor(2) as pool:
        claimed = pool.map(lambda side: [job for job in range(jobs) if claims(side, job)], (a, b))
    expect(sorted(job for own in claimed for job in own), list(range(jobs)), "claimed jobs")


def reads_beside_truncations_show_no_zeros(a, b):
    (b / "f").write_bytes(b"x" * 100_000)

    def rewrite():
        with open(b / "f", "r+b", buffering=0) as file:
            for turn in range(sized(40, 600)):
                file.truncate(20_001 + turn)
                os.pwrite(file.fileno(), b"x" * 80_000, 20_001 + turn)
        (b / "done").touch()

    def read():
        with open(a / "f", "rb", buffering=0) as file:
            while not (a / "done").exists():
                expect(os.pread(file.fileno(), MIB, 0).count(0), 0, "zeros in a read")

    in_parallel((rewrite,), (read,), (read,))


def reads_beside_a_cut_log_show_no_zeros(a, b):
    read_beside_cuts(a, b, sized(30, 600), lambda fd: os.pread(fd, MIB, 0))


def sendfile_beside_a_cut_log_shows_no_zeros(a, b):
    def send(fd):
        source, sink = os.pipe()
        with open(source, "rb") as pipe:
            with open(sink, "wb"):
                os.sendfile(sink, fd, 0, 16384)
            return pipe.read()

    read_beside_cuts(a, b, sized(8, 60), send)


def read_beside_cuts(a, b, cuts, get_bytes):
    """The appender's kernel goes on counting from the size before each cut."""
    (a / "f").write_bytes(b"x" * 3000)
    readers = [os.open(a / "f", os.O_RDONLY) for _ in range(2)]
    done = multiprocessing.Event()

    def append():
        with open(a / "f", "ab", buffering=0) as file:
            while not done.is_set():
                file.write(b"y" * 10)

    def cut():
        try:
            for _ in range(cuts):
                while os.stat(b / "f").st_size < 200:
                    pass
                os.truncate(b / "f", 100)
        finally:
            done.set()

    def read(fd):
        while not done.is_set():
            expect(get_bytes(fd).count(0), 0, "zeros in a read")

    in_parallel((append,), (cut,), *((read, fd) for fd in readers))


def a_mapped_file_is_resized_beside_its_reader(a, b):
    """The kernel writes no dirty page back during a truncation, so the mount must not wait for one."""
    (a / "f").write_bytes(b"x" * 100)
    with open(a / "f", "rb", buffering=0) as reader, open(a / "f", "r+b", buffering=0) as writer:
        wanted = b"x" * 100
        for size in (200, 5000, 150):
            expect(os.pread(reader.fileno(), MIB, 0), wanted, "the bytes")
            with mmap.mmap(writer.fileno(), len(wanted)) as pages:
                pages[-1:] = b"y"
                writer.truncate(size)
            wanted = (wanted[:-1] + b"y").ljust(size, b"\0")[:size]
        expect(os.pread(reader.fileno(), MIB, 0), wanted, "the last bytes")
    expect((b / "f").read_bytes(), wanted, "the bytes on the other mount")


def a_truncation_ends_beside_a_blocked_flusher(a, b, mount):
    """The flusher has been given a new size and waits for a page, like one that is dropping pages."""
    (b / "f").write_bytes(bytes(100))
    step = multiprocessing.RawValue("i")

    def spin_from(number):
        """A thread that sleeps is known to have taken its size."""
        step.value = number
        while step.value == number:
            pass

    def flush():
        with open(a / "f", "r+b") as file, mmap.mmap(file.fileno(), 100) as page:
            os.truncate(b / "f", 200)
            expect(os.fstat(file.fileno()).st_size, 200, "the new size")
            spin_from(1)
            page[:6] = b"stored"
            spin_from(3)
            write_and_wait = 7
            yield LIBC.sync_file_range(file.fileno(), ctypes.c_long(0), ctypes.c_long(0), write_and_wait)

    def extend():
        with open(a / "f", "r+b") as file:
            yield
            # Otherwise the kernel asks for the file's capabilities before it truncates.
            os.posix_fallocate(file.fileno(), 0, 1)
            yield
            # Python would repeat the call after EINTR.
            yield [LIBC.ftruncate(file.fileno(), ctypes.c_long(300)) and ctypes.get_errno() for _ in range(2)]

    def waits_in(actor, *words):
        return any(word in Path(f"/proc/{actor.pid}/wchan").read_text() for word in words)

    extender, flusher = Actor(extend), Actor(flush)
    extender.step()
    flusher.begin()
    wait_until("the flusher has the size", lambda: step.value == 1)
    extender.step()
    step.value = 2
    wait_until("the flusher has stored", lambda: step.value == 3)
    os.kill(int(mount), signal.SIGSTOP)
    try:
        wait_until("the mount stops", lambda: "State:\tT" in Path(f"/proc/{mount}/status").read_text())
        extender.begin()
        wait_until("the truncation waits", lambda: waits_in(extender, "request", "fuse"))
        step.value = 4
        wait_until("the flusher waits", lambda: waits_in(flusher, "folio", "page") or flusher.pipe.poll())
        # Before Linux 6.16 a page is copied for its write-back, and free at once.
        is_refused = not flusher.pipe.poll() and outcome(Path("/proc/self/stack").read_text) != "ok"
    finally:
        os.kill(int(mount), signal.SIGCONT)
    expect(extender.result(), [errno.EINTR if is_refused else 0, 0], "the errors of two truncations")
    expect(flusher.result(), 0, "sync_file_range")
    for actor in (flusher, extender):
        actor.stop()
    expect((b / "f").read_bytes(), b"stored".ljust(300, b"\0"), "the bytes on the other mount")


def a_stuck_read_leaves_no_old_page_for_others(a, b, data_server):
    """The kernel drops pages in ascending order, and stops at one that is being read."""
    (b / "f").write_bytes(b"x" * 3 * MIB)
    stuck, other = (os.open(a / "f", os.O_RDONLY) for _ in range(2))
    for fd in (stuck, other):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    expect(os.pread(other, 4, 2 * MIB), b"xxxx", "the bytes before")

    def waits(operation):
        """For how long such requests for the file have waited."""
        waiting = (a.parent / ".zabfs/waiting").read_text()
        return [float(seconds) for seconds in re.findall(rf"{operation} inode {inode} .* for ([0-9.]+) s", waiting)]

    def is_second_read_waiting():
        """For longer than `stat` does."""
        return sum(seconds > 3 for seconds in waits("READ") + waits("GETATTR")) >= 2

    inode = os.fstat(other).st_ino
    with ThreadPoolExecutor() as threads:
        os.kill(int(data_server), signal.SIGSTOP)
        try:
            wait_until("the server stops", lambda: "State:\tT" in Path(f"/proc/{data_server}/status").read_text())
            threads.submit(os.pread, stuck, 4, 0)
            wait_until("the first read waits", lambda: waits("READ"))
            os.truncate(b / "f", MIB)
            os.truncate(b / "f", 3 * MIB)
            # Whoever brings the new mtime waits for the pages in the kernel.
            looking = threads.submit(os.fstat, other)
            wait_until("stat asks", lambda: looking.done() or waits("GETATTR"))
            wait_until("stat is answered", lambda: not waits("GETATTR"))
            reading = threads.submit(os.pread, other, 4, 2 * MIB)
            wait_until("the read ends or waits", lambda: reading.done() or is_second_read_waiting())
        finally:
            os.kill(int(data_server), signal.SIGCONT)
        expect(reading.result(), bytes(4), "the bytes after the truncation")


def a_read_sees_an_append_that_has_returned(a, b):
    (b / "f").write_bytes(b"x" * 100_000)
    os.stat(a / "f")

    def look_up():
        while not (b / "done").exists():
            os.stat(a / "f")

    def follow():
        try:
            with open(a / "f", "rb", buffering=0) as reader, open(b / "f", "ab", buffering=0) as writer:
                expect(len(reader.read()), 100_000, "the first read")
                for turn in range(sized(50, 1000)):
                    writer.write(b"%04d" % turn)
                    expect(reader.read(99), b"%04d" % turn, "the read after an append")
        finally:
            (b / "done").touch()

    in_parallel((look_up,), (follow,))


def stat_sees_growth_beside_an_extension(a, b):
    """Meanwhile the kernel shows no larger size than it has."""
    (b / "source").write_bytes(b"x" * 100_000)
    stat_beside_extensions(a, b)
    with open(a.parent / ".zabfs/locks" / a.name, "r+") as lock:
        stat_beside_extensions(a.parent / ".zabfs/fenced" / a.name / lock.read().strip() / a.name, b)


def stat_beside_extensions(a, b):
    (b / "f").write_bytes(b"")
    source, fd = os.open(a / "source", os.O_RDONLY), os.open(a / "f", os.O_WRONLY)
    extensions = [
        lambda size: os.ftruncate(fd, size + 1),
        lambda size: os.posix_fallocate(fd, size, 1),
        lambda size: os.copy_file_range(source, fd, 100_000, 0, size),
    ]
    with ThreadPoolExecutor(1) as pool:
        for turn in range(sized(30, 900)):
            size = (turn + 1) * MIB
            os.truncate(b / "f", size)
            extending = pool.submit(extensions[turn % 3], size)
            for _ in range(turn % 5):
                os.stat(a / "source")
            expect(min(os.fstat(fd).st_size, size), size, f"the size in turn {turn} at {a}")
            extending.result()
    for descriptor in (source, fd):
        os.close(descriptor)


def dirty_pages_are_data(a, b):
    fd = os.open(a / "f", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 8 * MIB)
    with mmap.mmap(fd, 8 * MIB) as pages:
        pages[5 * MIB : 5 * MIB + 4] = b"data"
        expect(os.stat(a / "f").st_blocks > 0, True, "the file has blocks")
        with open(a / "f", "rb") as other:
            expect(os.lseek(other.fileno(), 0, os.SEEK_DATA) <= 5 * MIB, True, "SEEK_DATA finds the page")
        pages[0:4] = b"more"
        os.utime(a / "f", (1000, 1000))
    os.close(fd)
    expect([(side / "f").stat().st_mtime for side in (a, b)], [1000] * 2, "the mtime that was set")


def writes_without_write_drop_setuid(a, _):
    (a / "source").write_bytes(b"y" * 100)
    for name in ("punched", "copied"):
        (a / name).write_bytes(b"x" * 50_000)
        (a / name).chmod(0o6777)

    def change():
        source, punched, copied = (os.open(a / name, os.O_RDWR) for name in ("source", "punched", "copied"))
        os.setuid(65534)
        keep_size_and_punch = 3
        expect(LIBC.fallocate(punched, keep_size_and_punch, ctypes.c_long(0), ctypes.c_long(10)), 0, "fallocate")
        os.copy_file_range(source, copied, 100)

    in_parallel((change,))
    expect([(a / name).stat().st_mode & 0o7777 for name in ("punched", "copied")], [0o777] * 2, "the modes")


def mtime_is_that_of_the_write(a, b):
    with open(a / "log", "ab", buffering=0) as log:
        log.writelines([b"x" * 20_000] * 3)
        (a / "later").write_bytes(b"later")
        os.fsync(log.fileno())
    for side in (a, b):
        expect((side / "log").stat().st_mtime_ns <= (side / "later").stat().st_mtime_ns, True, "the log is older")


def a_listing_ends(a, _):
    for number in range(600):
        (a / f"{number:060}").touch()
    with os.scandir(a) as entries:
        for count, entry in enumerate(entries):
            expect(count < 600, True, "a listing gives no more names than there were")
            os.rename(entry.path, a / f"renamed-{count:060}")
    expect(len(os.listdir(a)), 600, "names afterwards")


def a_handle_of_a_new_file_opens_elsewhere(a, b):
    def open_handle():
        root = os.open(b.parent, os.O_RDONLY)
        while True:
            yield
            fd = LIBC.open_by_handle_at(root, (ctypes.c_char * len(shared)).from_buffer(shared), os.O_RDONLY)
            yield os.read(fd, 9) if fd >= 0 else os.strerror(ctypes.get_errno())

    shared = mmap.mmap(-1, 136)
    other = Actor(open_handle)
    for number in range(10):
        other.step()
        (a / str(number)).write_bytes(b"new")
        shared[0:4] = (128).to_bytes(4, "little")
        handle, mount_id = (ctypes.c_char * len(shared)).from_buffer(shared), ctypes.c_int()
        expect(LIBC.name_to_handle_at(-100, bytes(a / str(number)), handle, ctypes.byref(mount_id), 0), 0, "a handle")
        expect(other.step(), b"new", "the file by its handle")
    other.stop()


if __name__ == "__main__":
    main(globals())
