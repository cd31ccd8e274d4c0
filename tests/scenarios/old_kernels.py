"""Mappings on kernels that map no direct descriptor (before 6.6), and whose `munmap` does not wait (before 6.16)."""

import ctypes
import mmap
import os
from contextlib import contextmanager

from scenario import expect, main, named_lock, outcome

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = ctypes.c_void_p
# In its znode, and in chunks.
SIZES = (4096, 256 << 10)


def first_byte(path, flags=os.O_RDONLY, access=mmap.ACCESS_READ):
    fd = os.open(path, flags)
    try:
        with mmap.mmap(fd, 0, access=access) as view:
            return view[:1]
    finally:
        os.close(fd)


def read_only_mappings_always_work(a, b):
    for size in SIZES:
        for byte in (b"1", b"2", b"3"):
            (b / "data").write_bytes(byte * size)
            expect(first_byte(a / "data"), byte, "what another mount rewrote")
        for side in (a, b):
            with open(side / "data", "r+b", buffering=0) as writer:
                for flags, byte in ((os.O_RDONLY, b"4"), (os.O_RDONLY | os.O_DIRECT, b"5")):
                    os.pwrite(writer.fileno(), byte, 0)
                    expect(first_byte(a / "data", flags), byte, "beside a writer")
    with open(a / "data", "rb", buffering=0) as reader, open(b / "data", "r+b", buffering=0) as writer:
        for value in range(20):
            os.pwrite(writer.fileno(), bytes([value]), 7)
            expect(os.pread(reader.fileno(), 1, 7)[0], value, "the next read")


def a_writable_mapping_is_refused(a, _):
    (a / "file").write_bytes(b".")
    expect(outcome(first_byte, a / "file", os.O_RDWR, mmap.ACCESS_WRITE), "ENODEV", "MAP_SHARED")
    status = (a.parent / ".zabfs/status").read_text()
    expect("MAP_SHARED fails with ENODEV" in status and "write_through=always" in status, True, status)


def every_shared_mapping_works(a, b):
    for name in ("file", "name-lock", "db-shm"):
        for byte, flags in enumerate((0, os.O_SYNC, os.O_DIRECT)):
            with open(b / name, "wb", buffering=0) as writer:
                writer.write(bytes([byte]) * 100_000)
                found = first_byte(a / name, os.O_RDWR | flags, mmap.ACCESS_WRITE)
                expect(found[0], byte, f"{name} with the flags {flags:#o}")


@contextmanager
def view_of(directory):
    with open(named_lock(directory, directory.name), "r+") as lock:
        yield directory.parent / ".zabfs/fenced" / directory.name / lock.read().strip() / directory.name


def a_view_refuses_shared_mappings(a, _):
    (a / "data.mdb").write_bytes(b".")
    with view_of(a) as view:
        for flags, access in ((os.O_RDONLY, mmap.ACCESS_READ), (os.O_RDWR, mmap.ACCESS_WRITE)):
            expect(outcome(first_byte, view / "data.mdb", flags, access), "ENODEV", "MAP_SHARED")


def another_mount_waits_for_stores_in_a_view(a, b, state):
    with view_of(a) as view:
        another_mount_waits_for_stores(view, b, state, a.parent)


def another_mount_waits_for_stores(a, b, state, root=None):
    """`state` is "unmapped", or "mapped" to stand for a kernel that has not sent the pages yet."""

    def store(size, byte):
        """Returns the call that ends the mapping, if it is still there. It has no descriptor."""
        fd = os.open(a / "data.mdb", os.O_RDWR)
        length, access = ctypes.c_size_t(size), mmap.PROT_READ | mmap.PROT_WRITE
        pages = ctypes.c_void_p(LIBC.mmap(None, length, access, mmap.MAP_SHARED, fd, ctypes.c_long(0)))
        expect(pages.value == ctypes.c_void_p(-1).value, False, f"mmap fails with error {ctypes.get_errno()}")
        os.close(fd)
        ctypes.memset(pages, 0, size)
        (b / "data.mdb").stat()
        ctypes.memset(pages, byte, size)
        if state == "mapped":
            return lambda: LIBC.munmap(pages, length)
        LIBC.munmap(pages, length)
        return lambda: None

    for size in SIZES:
        (a / "data.mdb").write_bytes(bytes(size))
        for byte in range(1, 9):
            unmap = store(size, byte)
            with open(b / "data.mdb", "r+b", buffering=0) as file:
                if byte % 2:
                    expect(os.pread(file.fileno(), 1, size - 1)[0], byte, "a read on another mount")
                os.pwrite(file.fileno(), b"W", size - 1)
                os.fsync(file.fileno())
            unmap()
            ((root or a.parent) / ".zabfs/sync").read_bytes()
            expect((b / "data.mdb").read_bytes()[-2:], bytes([byte]) + b"W", "a later write on another mount")


if __name__ == "__main__":
    main(globals())
