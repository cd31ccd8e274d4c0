"""`-o write_through` on the first mount: writers read from the page cache, and still see every change."""

import fcntl
import mmap
import os
import random
from concurrent.futures import ThreadPoolExecutor

from blocks import MIB, read_all
from budgets import total
from scenario import expect, main, sized, wait_until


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
