"""Deferred work and the page cache. The first mount has cache=full, the second cache=strict."""

import contextlib
import ctypes
import os
import subprocess
import threading
import time
from pathlib import Path
from subprocess import PIPE

from caching import frozen
from scenario import TIMEOUT, expect, main, outcome, wait_until

# No change is acknowledged while an uncommitted one is this old, in seconds: one, and some for coarse timers.
WINDOW = 1.25


def sync(directory):
    (directory.parent / ".zabfs/sync").read_bytes()


def attributes(directory):
    def of(path):
        found = path.lstat()
        names = ("ino", "mode", "nlink", "uid", "gid", "rdev", "size", "blocks", "atime_ns", "mtime_ns", "ctime_ns")
        return {name: getattr(found, f"st_{name}") for name in names}

    # By name: a listing would commit the directory.
    paths = {name: directory / name for name in (".", "d", "d/f", "d/g", "large", "link", "soft", "pipe")}
    return {name: of(path) for name, path in paths.items() if os.path.lexists(path)}


def attributes_do_not_change_at_the_commit(a, b):
    changes = [
        lambda d: os.chown(d, 12, 34),
        lambda d: d.chmod(0o2775),
        lambda d: (d / "d").mkdir(),
        lambda d: (d / "d/f").write_bytes(b"small"),
        lambda d: (d / "large").write_bytes(b"large" * 20_000),
        lambda d: os.link(d / "d/f", d / "link"),
        lambda d: (d / "soft").symlink_to("d/f"),
        lambda d: os.mkfifo(d / "pipe"),
        lambda d: (d / "d/f").rename(d / "d/g"),
        lambda d: os.utime(d / "link", ns=(5, 7)),
        lambda d: os.truncate(d / "large", 30_000),
        lambda d: (d / "large").rename(d / "link"),
        lambda d: (d / "d/g").unlink(),
        lambda d: (d / "d").rmdir(),
    ]
    # Each in a directory of its own, because the other mount's reading ends the deferral.
    for count in range(1, len(changes) + 1):
        here, there = a / str(count), b / str(count)
        here.mkdir()
        for change in changes[:count]:
            change(here)
        predicted = attributes(here)
        sync(a)
        committed = attributes(there)
        expect(list(committed), list(predicted), f"the names after change {count}")
        for name, fields in predicted.items():
            for field, value in fields.items():
                expect(committed[name][field], value, f"the committed {field} of {name} after change {count}")


def bytes_answered(pid, call):
    """How much the mount process writes, mostly to the kernel, during the call."""

    def written():
        return int(Path(f"/proc/{pid}/io").read_text().split("wchar: ")[1].split()[0])

    before = written()
    call()
    return written() - before


def warm_reads_come_from_the_page_cache_and_are_never_stale(a, b, mount):
    for size in (16_000, 2_000_000):
        here, there = a / str(size), b / str(size)
        there.write_bytes(b"0" * size)
        times = there.stat()
        expect(bytes_answered(mount, here.read_bytes) >= size, True, "the first read reaches the mount")

        def is_warm(here=here, size=size):
            return bytes_answered(mount, here.read_bytes) < size / 4

        for digit, keeps_open in ((b"1", False), (b"2", True)):
            wait_until("a new descriptor reads from the page cache", is_warm)
            held = os.open(here, os.O_RDONLY) if keeps_open else None
            with open(there, "r+b") as file:
                file.write(digit * size)
            os.utime(there, ns=(times.st_atime_ns, times.st_mtime_ns))
            found = here.read_bytes() if held is None else os.pread(held, size, 0)
            expect((set(found), len(found)), (set(digit), size), "the read after the other mount's write")
            if held is not None:
                os.close(held)


def prepared(*command):
    """A process that runs the command when it gets a line. Starting one later would flush the caller's open files."""
    return subprocess.Popen(["sh", "-c", 'read -r _; exec "$@"', "sh", *command], stdin=PIPE, stdout=PIPE, text=True)


def run_while_deferred(mount, process):
    """Lets the process run while the mount, stopped right after its last change, can commit nothing."""
    with frozen(mount), contextlib.suppress(subprocess.TimeoutExpired):
        print(file=process.stdin, flush=True)
        # A command that ignores the mount's leases answers now, and wrongly.
        process.wait(1)
    output = process.communicate(timeout=TIMEOUT)[0]
    expect(process.returncode, 0, "the command's exit code")
    return output


def a_follower_shows_a_deferred_create(a, _, mount, zabfs, cluster, follower):
    stat = prepared(zabfs, "metadata", "stat", f"/{a.name}/d/f", "--sync", "--server", follower, "--dir", cluster)
    (a / "d").mkdir()
    sync(a)
    (a / "d/f").write_bytes(b"12345")
    output = run_while_deferred(mount, stat)
    expect(" size 5 " in output, True, f"the size is in {output!r}")


def decompressed(backup):
    """The backup, followed by the contents of its zstd frames."""
    zstd, size, block = ctypes.CDLL("libzstd.so.1"), ctypes.c_size_t, ctypes.create_string_buffer(16 << 20)
    zstd.ZSTD_findFrameCompressedSize.restype = zstd.ZSTD_decompress.restype = size
    parts, at = [backup], -1
    while (at := backup.find(b"\x28\xb5\x2f\xfd", at + 1)) >= 0:
        length = zstd.ZSTD_findFrameCompressedSize(backup[at:], size(len(backup) - at))
        if length <= len(backup) - at:
            parts.append(block[: zstd.ZSTD_decompress(block, size(len(block)), backup[at:], size(length))])
    return b"".join(parts)


def a_backup_holds_what_was_acknowledged(a, _, mount, zabfs, cluster, backup):
    command = prepared(zabfs, "metadata", "backup", backup, "--dir", cluster)
    (a / "d").mkdir()
    sync(a)
    (a / "d/a deferred name").write_bytes(b"contents of a closed file")
    with open(a / "d/open", "wb", buffering=0) as file:
        file.write(b"contents of an open file")
        run_while_deferred(mount, command)
    rows = decompressed(Path(backup).read_bytes())
    for text in (b"a deferred name", b"contents of a closed file", b"contents of an open file"):
        expect(text in rows, True, f"the backup has {text!r}")


def creates_return_for_a_second_without_servers(a, b, servers):
    created: dict[str, int] = {}

    def some_creates_return():
        name = str(len(created))
        (a / name).mkdir()
        (a / name / "first").touch()
        sync(a)
        calls: list[tuple[float, float]] = []
        is_over = threading.Event()

        def create():
            while not is_over.wait(0.02):
                began = time.monotonic()
                (a / name / str(len(calls))).write_bytes(b"x")
                calls.append((began, time.monotonic()))

        creator = threading.Thread(target=create)
        with frozen(*servers.split(",")):
            creator.start()
            time.sleep(WINDOW + 0.75)
            deferred = list(calls)
        is_over.set()
        creator.join()
        created[name] = len(calls) + 1
        if deferred:
            span = deferred[-1][0] - deferred[0][1]
            expect(span <= WINDOW, True, f"creates were acknowledged for {span:.2f} s, which is within the window")
        return len(deferred) > 1

    wait_until("creates return while the servers are stopped", some_creates_return)
    # Only now: its lookups recall the parent's lease, which the next attempt would then lack.
    expect({name: len(os.listdir(b / name)) for name in created}, created, "files on the other mount")


def a_refused_write_is_reported(a, b, mount, data_server, zabfs, cluster):
    data = b"x" * 100_000
    fill = '"$0" data set-nearfull-ratio 0.01 --dir "$1" && "$0" data set-full-ratio 0.02 --dir "$1"'
    probe = 'while head -c 100000 /dev/zero > "$2"; do sleep 0.1; done'
    filler = prepared("sh", "-c", f"{fill} && {probe}", zabfs, cluster, b.parent / "probe")
    (a.parent / ".zabfs/queues/refused").write_text("job")
    work = os.open(a.parent / ".zabfs/work/refused", os.O_RDWR)
    expect(os.read(work, 3), b"job", "the record")
    (a / "d").mkdir()
    by_close, by_fsync, by_sync = files = [
        os.open(a / "d" / name, os.O_WRONLY | os.O_CREAT) for name in ("by-close", "by-fsync", "by-sync")
    ]
    for fd in files:
        os.write(fd, data)
        os.fsync(fd)
    # The second writes wait in the mount behind the first ones, until the cluster is full.
    with contextlib.ExitStack() as stack:
        with frozen(data_server):
            for fd in files * 2:
                os.write(fd, data)
            stack.enter_context(frozen(mount))
        filler.communicate("\n", TIMEOUT)
    expect(outcome(os.close, by_close), "ENOSPC", "close")
    expect(outcome(os.fsync, by_fsync), "ENOSPC", "fsync")
    expect(outcome(os.close, by_fsync), "ok", "close after fsync reported the error")
    expect([outcome(sync, a), outcome(sync, a)], ["EIO", "ok"], "two reads of .zabfs/sync")
    expect(outcome(os.close, by_sync), "ENOSPC", "close after .zabfs/sync")
    expect(outcome(os.write, work, b"ack"), "EIO", "an acknowledgement of work whose writes were refused")
    for name in ("by-close", "by-fsync", "by-sync"):
        expect((a / "d" / name).read_bytes(), (b / "d" / name).read_bytes(), f"{name} on both mounts")
    for name in ("by-close", "new"):
        with open(a / "d" / name, "ab", buffering=0) as file:
            expect(outcome(file.write, data), "ENOSPC", f"a write to {name} once the cluster is full")


def a_truncation_beside_an_appender_leaves_no_zeros(a, _):
    log, is_over = a / "log", threading.Event()

    def append():
        with open(log, "ab", buffering=0) as file:
            while not is_over.is_set():
                file.write(b"x" * 4096)

    log.touch()
    appender = threading.Thread(target=append)
    appender.start()
    try:
        for _ in range(10):
            wait_until("the log has grown", lambda: log.stat().st_size > 100_000)
            log.open("wb").close()
            wait_until("the log has bytes again", lambda: log.stat().st_size > 0)
            with open(log, "rb") as file:
                expect(file.read(1), b"x", "the first byte after a truncation")
    finally:
        is_over.set()
        appender.join()


def waits_for_mount(pid, command):
    process = Path(f"/proc/{pid}")
    is_started = (process / "comm").read_text().strip() == command
    return is_started and (process / "wchan").read_text() == "request_wait_answer"


def dropped_work_is_reported(a, b, mount):
    """Prints the path of the file that was lost."""
    # Repeated if the mount commits before it is stopped.
    for attempt in map(str, range(10)):
        (a / attempt).mkdir()
        (a / attempt / "synced").write_bytes(b"synced")
        sync(a)
        directories = [os.open(a / attempt, os.O_RDONLY) for _ in range(2)]
        remover = prepared("rm", "-f", a / attempt / "none", a / attempt / "synced")
        fd = os.open(a / attempt / "dropped", os.O_WRONLY | os.O_CREAT)
        os.write(fd, b"dropped")
        with frozen(mount):
            # Waits until the session has expired.
            names = os.listdir(b / attempt)
            print(file=remover.stdin, flush=True)
            wait_until("rm waits for the mount", lambda pid=remover.pid: waits_for_mount(pid, "rm"))
        remover.wait(TIMEOUT)
        if "dropped" not in names:
            break
    else:
        raise AssertionError("nothing was deferred")
    expect(outcome(os.fsync, fd), "EIO", "fsync of the file")
    expect([outcome(os.fsync, directory) for directory in directories], ["EIO"] * 2, "fsync of its directory")
    expect(remover.returncode, 1, "the exit code of the rm that waited during the loss")
    expect([outcome(sync, a), outcome(sync, a)], ["EIO", "ok"], "two reads of .zabfs/sync")
    for side in (a, b):
        expect(os.listdir(side / attempt), ["synced"], "the directory afterwards")
        expect(outcome(os.stat, side / attempt / "dropped"), "ENOENT", "the lost file")
    (a / attempt / "later").write_bytes(b"later")
    expect((b / attempt / "later").read_bytes(), b"later", "a file of the new session")
    print(f"{a.name}/{attempt}/dropped")


if __name__ == "__main__":
    main(globals())
