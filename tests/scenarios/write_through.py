"""`-o write_through` on the first mount: writers read from the page cache, and still see every change."""

import fcntl
import mmap
import os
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
