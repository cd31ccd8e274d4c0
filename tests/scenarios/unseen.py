"""A mount in a pid namespace of its own, whose files are read from within and changed from without."""

import ctypes
import mmap
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from scenario import (
    expect,
    in_parallel,
    loses_positions,
    main,
    outcome,
    sized,
    wait_until,
)

LIBC = ctypes.CDLL(None, use_errno=True)
MIB = 1 << 20
NO_HANDLES = ("setpriv", "--bounding-set=-dac_read_search")


def is_cached(fd):
    """Whether `read` brings the file's first page into the page cache."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    os.pread(fd, 1, 0)
    with mmap.mmap(fd, 1, mmap.MAP_PRIVATE) as page:
        resident = ctypes.c_ubyte()
        expect(LIBC.mincore(ctypes.byref(ctypes.c_char.from_buffer(page)), 1, ctypes.byref(resident)), 0, "mincore")
        return bool(resident.value & 1)


def inside(mountpoint, file, command):
    """Mounts, opens the file, and answers each line of its input."""
    program, cluster = command.split(",")
    mounting = [program, "mount", mountpoint, "-o", "cache=full," + os.environ.get("TYPE", "nofuseblk")]
    subprocess.run(mounting, env={**os.environ, "ZABFS_DIR": cluster}, stdout=sys.stderr, check=True)
    fd = os.open(mountpoint / file, os.O_RDONLY)
    print(is_cached(fd), flush=True)
    for line in sys.stdin:
        if line == "open\n":
            other = os.open(mountpoint / file, os.O_RDONLY)
            print(is_cached(other), flush=True)
            os.close(other)
        elif line.startswith("run "):
            print(subprocess.run([*line.split()[1:], mountpoint], check=False).returncode, flush=True)
        elif line == "map\n":
            # The module mmap would keep a descriptor.
            LIBC.mmap.restype = ctypes.c_void_p
            with open((mountpoint / file).with_name("mapped"), "r+b") as mapped:
                page = LIBC.mmap(None, 1, mmap.PROT_READ, mmap.MAP_PRIVATE, mapped.fileno(), ctypes.c_long(0))
            print(ctypes.string_at(page, 1).decode(), flush=True)
        else:
            found = os.pread(fd, MIB, 0)
            print(len(found), found.count(0), flush=True)


@contextmanager
def container(b, command, *wrapper, has_proc=True):
    """The path of `b`/f as seen through the container's mount, and a function that asks its reader."""
    mountpoint, file = b.parent.parent / f"inner-{b.name}", Path(b.name) / "f"
    if not mountpoint.exists():
        mountpoint.mkdir()
        (b / "f").write_bytes(b"x" * 3000)
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc" if has_proc else "--mount"]
    program = [*unshare, *wrapper, sys.executable, "-B", __file__, "inside", mountpoint, file, command]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        answers = reader.stdout
        assert answers

        def ask(line="read"):
            print(line, file=reader.stdin, flush=True)
            return answers.readline().strip()

        expect(answers.readline(), f"{has_proc}\n", "the reader uses the page cache")
        yield Path(f"/proc/{reader.pid}/root{mountpoint}") / file, ask
    expect(reader.returncode, 0, "the reader's exit status")


def sizes_agree(_, b, command):
    """Without CAP_DAC_READ_SEARCH the mount reaches the file through the reader's descriptor."""
    with container(b, command, *NO_HANDLES) as (path, ask):
        with open(path, "rb", buffering=0) as outsider:
            expect(is_cached(outsider.fileno()), loses_positions(path.parent.parent), "an unseen process uses the page cache")
            for size in (3500, 2000, 2500):
                resize(b / "f", size)
                expect(outsider.seek(0, os.SEEK_END), size, "the end for an unseen process")
                expect(ask(), f"{size} 0", "bytes and zeros after another mount's change")
        with open(path, "ab", buffering=0) as log:
            log.write(b"y" * 10)
            os.truncate(b / "f", 100)
            expect(ask(), "100 0", "bytes and zeros beside an idle writer")
        path.chmod(0o600)
        resize(b / "f", 200)
        expect(ask(), "200 0", "bytes and zeros after chmod")
        expect(ask("open"), "False", "a file that an unseen process has resized is cached")
        resize(b / "mapped", 3000)
        with open(path.with_name("mapped"), "rb", buffering=0) as outsider:
            expect(ask("map"), "y", "the mapped byte")
            for size in (3500, 2000):
                resize(b / "mapped", size)
                expect(outsider.seek(0, os.SEEK_END), size, "the end of a file that is only mapped within")


def the_mount_sets_the_size_for_an_outsider(_, b, command):
    """Nobody within has this file open. `sendfile` ends at the size that the kernel has."""
    for wrapper, has_proc in (((), True), (NO_HANDLES, True), (NO_HANDLES, False)):
        with container(b, command, *wrapper, has_proc=has_proc) as (path, _):
            send_while_resized(path.with_name("alone"), b / "alone")


def a_lost_mount_point_is_no_obstacle(_, b, command):
    """A mount that could not reach the file would refuse to show its growth."""
    for kind, wrapper, loss in (
        ("nofuseblk", (), "umount --lazy --internal-only"),
        ("nofuseblk", NO_HANDLES, "mount -t tmpfs cover"),
        ("fuseblk", NO_HANDLES, "umount --lazy --internal-only"),
    ):
        with container(b, command, "env", f"TYPE={kind}", *wrapper) as (path, ask):
            send_while_resized(path.with_name("alone"), b / "alone", lambda loss=loss: ask(f"run {loss}"))


def send_while_resized(path, elsewhere, prepare=lambda: "0"):
    resize(elsewhere, 3000)
    with open(path, "r+b") as outsider, open(elsewhere, "r+b") as other, tempfile.TemporaryFile() as sink:
        expect(prepare(), "0", "the exit status of a command within")
        for size in (9000, 2000, 0, 5000, 100):
            if size == 5000:
                elsewhere.unlink()
            other.truncate(size)
            status = os.fstat(outsider.fileno())
            expect(status.st_size, size, "the size for an unseen process")
            expect(os.sendfile(sink.fileno(), outsider.fileno(), 0, MIB), size, "the bytes that it sends")
        private = path.parent.parent / ".zabfs" / f"inode-{status.st_ino}"
        expect(os.path.lexists(private), False, "others find the mount's private name")


def resize(path, size):
    with open(path, "ab") as file:
        if size < file.tell():
            file.truncate(size)
        else:
            file.write(b"y" * (size - file.tell()))


def spin(done):
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    while not done.is_set():
        sum(range(100_000))


def starve():
    """From now on this process gets only what the spinning ones leave."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def a_starved_writer_uncovers_no_padding(_, b, command):
    done = multiprocessing.Event()

    def write(path):
        with open(path, "ab", buffering=0) as log:
            starve()
            while not done.is_set():
                log.write(b"y" * 100)

    def cut():
        try:
            for _ in range(sized(8, 100)):
                while os.stat(b / "f").st_size < 200:
                    pass
                os.truncate(b / "f", 100)
        finally:
            done.set()

    def read(ask):
        while not done.is_set():
            expect(ask().split()[1], "0", "zeros in a read")

    with container(b, command) as (path, ask):
        in_parallel((cut,), (write, path), (read, ask), (spin, done), (spin, done))


def a_starved_chmod_drops_no_mapped_page(a, b, command):
    store_beside_chmod(a / "seen", b)
    for wrapper, has_proc in (((), True), (NO_HANDLES, False)):
        with container(b, command, *wrapper, has_proc=has_proc) as (path, _):
            store_beside_chmod(path.with_name(f"unseen-{has_proc}"), b)


def store_beside_chmod(view, b):
    (b / view.name).write_bytes(bytes(mmap.PAGESIZE))
    done, touches = multiprocessing.Event(), multiprocessing.RawValue("q")
    others = [multiprocessing.Process(target=spin, args=(done,), daemon=True) for _ in range(2)]
    others.append(multiprocessing.Process(target=touch, args=(view, done, touches), daemon=True))
    for process in others:
        process.start()
    try:
        in_parallel((store_in_new_pages, view, b / view.name, touches, sized(4, 60)))
    finally:
        done.set()
    for process in others:
        process.join()
        expect(process.exitcode, 0, "exit code of a parallel process")


def touch(path, done, touches):
    fd = os.open(path, os.O_WRONLY)
    starve()
    while not done.is_set():
        os.fchmod(fd, 0o644)
        touches.value += 1


def store_in_new_pages(path, elsewhere, touches, rounds):
    for _ in range(rounds):
        start = elsewhere.stat().st_size
        os.truncate(elsewhere, start + mmap.PAGESIZE)
        with open(path, "r+b") as file, mmap.mmap(file.fileno(), mmap.PAGESIZE, offset=start) as page:
            page[:6] = b"stored"
            seen = touches.value
            while touches.value == seen:
                time.sleep(0.005)
            page.flush()
        expect(elsewhere.read_bytes()[start:][:6], b"stored", f"a store through {path}")


def a_killed_container_leaves_no_hang(_, b, command):
    """The mount and its watchdog die while a thread of the mount waits for it."""

    def keep_writing():
        """Without a lease, each request waits for a server."""
        with open(b / "f", "ab", buffering=0) as log:
            while True:
                log.write(b"y")

    def keep_asking(path, stats):
        while outcome(os.stat, path) == "ok":
            stats.value += 1

    def own_call(mount):
        """Whether the stopped mount has such a thread."""
        os.kill(mount, signal.SIGSTOP)
        wait_until("the mount stops", lambda: "State:\tT" in Path(f"/proc/{mount}/status").read_text())
        if any("request" in wchan.read_text() for wchan in Path(f"/proc/{mount}/task").glob("*/wchan")):
            return True
        os.kill(mount, signal.SIGCONT)
        return False

    def children(pid):
        return [int(child) for child in subprocess.check_output(["pgrep", "-P", str(pid)]).split()]

    with container(b, command) as (path, _):
        stats = multiprocessing.RawValue("q")
        writer = multiprocessing.Process(target=keep_writing, daemon=True)
        asker = multiprocessing.Process(target=keep_asking, args=(path, stats), daemon=True)
        for process in (writer, asker):
            process.start()
        wait_until("the file grows", lambda: stats.value > 2 and (b / "f").stat().st_size > 3020)
        [first] = children(path.parts[2])
        [mount] = children(first)
        wait_until("the mount waits for itself", lambda: own_call(mount))
        for pid in [*children(mount), mount]:
            os.kill(pid, signal.SIGKILL)
        try:
            wait_until("the caller gets an error", lambda: not asker.is_alive())
        finally:
            writer.kill()
            mountpoint = Path("/", *path.parts[4:-2])
            abort = ["nsenter", "-m", "-p", "-t", str(first), "umount", "-f", str(mountpoint)]
            subprocess.run(abort, check=False, capture_output=True)


def a_descriptor_beside_a_writer_is_direct(a, b):
    (b / "f").write_bytes(b"x" * 3000)
    with open(a / "f", "rb") as first:
        expect(is_cached(first.fileno()), True, "the first descriptor is cached")
    with open(a / "f", "ab"), open(a / "f", "rb") as second:
        expect(is_cached(second.fileno()), False, "one beside a writer is cached")


if __name__ == "__main__":
    main(globals())
