"""`-o write_through` on the first mount: writers read from the page cache, and still see every change."""

import fcntl
import mmap
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

from blocks import MIB, read_all
from budgets import total
from outages import zabfs
from scenario import expect, in_parallel, main, sized, wait_until


def a_writer_reads_without_requests(a, b):
    with open(a / "file", "w+b", buffering=0) as file:
        file.write(b"x" * MIB)
        os.fsync(file.fileno())
        before = total(a)
        for _ in range(10):
            fcntl.lockf(file, fcntl.LOCK_SH)
            assert read_all(file) == b"x" * MIB
            fcntl.lockf(file, fcntl.LOCK_UN)
        assert total(a) - before < 100
        with mmap.mmap(file.fileno(), 0) as mapping, open(b / "file", "r+b", buffering=0) as other:
            fcntl.lockf(file, fcntl.LOCK_EX)
            mapping[0] = ord("m")
            os.pwrite(file.fileno(), b"w", 1)
            fcntl.lockf(file, fcntl.LOCK_UN)
            expect(other.read(3), b"mwx", "the bytes after an unlock")
            other.write(b"o")
            expect(os.pread(file.fileno(), 5, 0), b"mwxox", "the bytes after another mount's write")


def own_writes_keep_the_pages(a, b):
    """With `write_through=always`."""
    contents = bytearray(random.Random(1).randbytes(8 * MIB))
    (a / "file").write_bytes(contents)
    with open(a / "file", "r+b", buffering=0) as file:
        os.fsync(file.fileno())

        def scan():
            before = total(a, "read_bytes_total"), total(a)
            assert read_all(file) == contents
            return total(a, "read_bytes_total") - before[0], total(a) - before[1]

        assert scan()[0] >= 8 * MIB
        for number in range(1, 9):
            mtime, offset = os.fstat(file.fileno()).st_mtime_ns, number * 8192
            contents[offset : offset + 4096] = bytes([number]) * 4096
            os.pwrite(file.fileno(), contents[offset : offset + 4096], offset)
            if number % 2:
                os.fdatasync(file.fileno())
            if number % 4 == 0:
                assert (b / "file").stat().st_mtime_ns > mtime
            # Reading the metrics counts too, and the kernel may evict a page.
            assert scan()[0] < MIB, number
            assert (a / "file").stat().st_mtime_ns > mtime
        times = os.fstat(file.fileno())
        wait_until("reads need no request", lambda: scan()[1] < 200)
        assert os.fstat(file.fileno()) == times and (b / "file").stat().st_ctime_ns == times.st_ctime_ns
        with open(b / "file", "r+b") as other:
            other.write(b"other")
        contents[:5] = b"other"
        scan()


def a_database_is_read_from_the_servers_once(a, b):
    """With `write_through=always`: neither updates, nor growth, nor closing the file cost its pages."""
    contents, rng = bytearray(random.Random(2).randbytes(12 * MIB)), random.Random(3)
    (b / "file").write_bytes(contents)

    def update(file, offset, length):
        assert os.pread(file.fileno(), length, offset) == contents[offset : offset + length]
        contents[offset : offset + length] = data = rng.randbytes(length)
        os.pwrite(file.fileno(), data, offset)

    blocks = total(a, "block_cache_bytes")
    with open(a / "file", "r+b", buffering=0) as file:
        # Each of these pages is filled just before it is written.
        for offset in range(0, len(contents), MIB // 2):
            update(file, offset, 8192)
        assert read_all(file) == contents
        assert total(a, "block_cache_bytes") <= blocks, "the mount caches the pages too"
        before = total(a, "read_bytes_total")
        for _ in range(20):
            update(file, rng.randrange(len(contents) - 5000), rng.randrange(1, 5000))
        os.fsync(file.fileno())
    with open(a / "file", "r+b", buffering=0) as file:
        assert read_all(file) == contents
        expect(total(a, "read_bytes_total") - before, 0, "bytes that were read again")
        update(file, len(contents), 8192)

        def asks_rarely():
            requests = total(a)
            for _ in range(500):
                os.pread(file.fileno(), 10, 0)
            return total(a) - requests < 50

        wait_until("reads of a file that has grown need no request", asks_rarely)
        with mmap.mmap(file.fileno(), 0) as mapping, open(b / "file", "r+b", buffering=0) as other:
            mapping[11 * MIB] = contents[11 * MIB] = contents[11 * MIB] ^ 1
            contents[11 * MIB + 1 : 11 * MIB + 6] = b"other"
            os.pwrite(other.fileno(), b"other", 11 * MIB + 1)
            mapping.flush()
    assert (b / "file").read_bytes() == contents
    with open(a / "file", "r+b", buffering=0) as file:
        assert read_all(file) == contents
    # A store brings back the byte that another descriptor has overwritten while the file was closed.
    with open(os.open(a / "file", os.O_WRONLY), "wb", buffering=0) as file:
        file.write(bytes([contents[0] ^ 1]) + contents[1:4096])
    with open(a / "file", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[0] = contents[0]
    assert (b / "file").read_bytes() == contents
    with open(b / "file", "r+b", buffering=0) as other:
        contents[:6] = b"closed"
        other.write(b"closed")
    with open(a / "file", "r+b", buffering=0) as file:
        assert read_all(file) == contents


def one_mount_alone_interrupts_nothing(a, b):
    """With `write_through=always`. Python repeats a call after `EINTR`, so the mount's count tells."""
    def interruptions():
        lines = (a.parent / ".zabfs/metrics").read_text().splitlines()
        return [line for line in lines if 'errno="EINTR"' in line]

    (a / "file").write_bytes(b"x" * 200_000)
    before = interruptions()
    done: list[bool] = []
    with open(a / "file", "r+b", buffering=0) as file, ThreadPoolExecutor() as threads:
        fd, rng = file.fileno(), random.Random(4)

        def repeat(call):
            while not done:
                call()

        calls = (lambda: os.pread(fd, 9000, rng.randrange(200_000)), lambda: os.pwrite(fd, b"w" * 5000, rng.randrange(200_000)))
        for size in (100_000, 150_000, 199_000):
            os.ftruncate(fd, size)
            expect(os.lseek(fd, 0, os.SEEK_END), size, "the end")
        others = [threads.submit(repeat, call) for call in calls]
        try:
            for _ in range(sized(15, 1000)):
                os.ftruncate(fd, rng.randrange(250_000))
                os.pwrite(fd, b"g" * 8192, os.lseek(fd, 0, os.SEEK_END))
        finally:
            done.append(True)
        for other in others:
            other.result()
    expect(interruptions(), before, "the count of EINTR")


def new_files_and_logs_need_no_grace_period(a, b):
    """With `write_through=always`: what `rsync`, `tar` and `tail -f` do."""
    before = total(a, "grace_periods_total")
    for name, mode in (("saved", "w+b"), ("unpacked", "wb")):
        with open(a / name, mode, buffering=0) as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(b"x" * 10_000)
            file.write(b"y" * 10_000)
            os.utime(file.fileno(), (1, 1))
        expect((b / name).read_bytes(), b"x" * 10_000 + b"y" * 10_000, name)
    with open(a / "log", "ab", buffering=0) as log, open(a / "log", "rb", buffering=0) as follower:
        for _ in range(3):
            log.write(b"line")
            expect(follower.read(), b"line", "the log's end")
    expect(total(a, "grace_periods_total") - before, 0, "grace periods")


def small_reads_bring_a_hint(a, b, command):
    """Without `write_through`."""
    with open(a / "file", "w+b", buffering=0) as file, ThreadPoolExecutor() as threads:
        file.write(b"x" * MIB)
        os.fsync(file.fileno())

        def is_hinted():
            top = threads.submit(zabfs, command, "top", "-n", "1")
            while not top.done():
                os.pread(file.fileno(), 4096, 0)
            return "hint: -o write_through=always" in top.result().stdout

        wait_until("top suggests the option", is_hinted)


def two_mounts_write_parts_of_pages(a, b):
    """Each write keeps a page locked that the other mount's write has recalled."""

    def write(path, side):
        descriptor, stalls = os.open(path, os.O_RDWR), 0
        for number in range(500):
            began, offset, record = time.monotonic(), 2000 * (number * 7 % 50) + 1000 * side, b"%1000d" % number
            os.pwrite(descriptor, record, offset)
            expect(os.pread(descriptor, 1000, offset), record, "the record")
            stalls += time.monotonic() - began > 0.5
            assert stalls < 8, "the mounts wait for each other until a timeout"

    assert "write_through=always" in (b.parent / ".zabfs/status").read_text()
    (a / "f").write_bytes(b"x" * 100_000)
    in_parallel((write, a / "f", 0), (write, b / "f", 1))


def threads_share_a_growing_file(a, b):
    count, done = sized(150, 20_000), [0]
    (a / "file").write_bytes(b"0" * 100_000)
    with open(a / "file", "r+b") as file, open(b / "file", "r+b") as other, ThreadPoolExecutor() as threads:

        def follow():
            while (last := done[0]) < count:
                assert os.pread(file.fileno(), 1, last) == b"1" or last == 0
                tail = os.pread(file.fileno(), 9000, 99_999 + 700 * last)
                assert tail and 0 not in tail
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        readers = [threads.submit(follow) for _ in range(2)]
        try:
            for number in range(1, count):
                writer = file if number % 100 else other
                os.pwrite(writer.fileno(), b"1", number)
                os.pwrite(writer.fileno(), b"2" * 700, 99_300 + 700 * number)
                done[0] = number
        finally:
            done[0] = count
        wait_until("the readers end", lambda: all(reader.done() for reader in readers))
        for reader in readers:
            reader.result()


if __name__ == "__main__":
    main(globals())
