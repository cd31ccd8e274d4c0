"""io_uring without offsets, as Node 20.8 uses it."""

import ctypes
import mmap
import os
import struct
import subprocess

from endings import mounted
from outages import zabfs
from scenario import expect, main, named_lock, outcome

SETUP, ENTER = 425, 426
OPENAT, READ, WRITE = 18, 22, 23
AT_FDCWD, IN_A_WORKER = -100, 1 << 4
BLOCK = 64 << 10
LIBC = ctypes.CDLL(None, use_errno=True)


class Ring:
    """Makes one call at a time, at the descriptor's position."""

    def __init__(self):
        parameters = ctypes.create_string_buffer(120)
        self.fd, self.count = LIBC.syscall(SETUP, 1, parameters), 0
        expect(os.strerror(ctypes.get_errno()) if self.fd < 0 else "ok", "ok", "io_uring_setup")
        (self.submission_tail,) = struct.unpack_from("I", parameters, 44)
        self.completion_head, self.completion_tail, *_, self.completions = struct.unpack_from("6I", parameters, 80)
        self.rings, self.entry = mmap.mmap(self.fd, 4096), mmap.mmap(self.fd, 64, offset=0x10000000)

    def open(self, path, flags):
        """As Node does, a thread of io_uring opens the file."""
        name = ctypes.create_string_buffer(bytes(path))
        return self.submit(struct.pack("BB2xiqQII32x", OPENAT, IN_A_WORKER, AT_FDCWD, 0, ctypes.addressof(name), 0, flags))

    def call(self, opcode, fd, buffer):
        return self.submit(struct.pack("B3xiqQI36x", opcode, fd, -1, ctypes.addressof(buffer), len(buffer)))

    def submit(self, entry):
        self.entry[:] = entry
        at, self.count = self.completions + self.count % 2 * 16, self.count + 1
        struct.pack_into("I", self.rings, self.submission_tail, self.count)
        while struct.unpack_from("I", self.rings, self.completion_tail) != (self.count,):
            LIBC.syscall(ENTER, self.fd, 1, 1, 1, 0, 0)
        (result,) = struct.unpack_from("i", self.rings, at + 8)
        struct.pack_into("I", self.rings, self.completion_head, self.count)
        return result


def keeps_positions(path, opens_in_ring=False):
    """Whether three blocks are overwritten and read one after the other."""
    ring, buffer = Ring(), ctypes.create_string_buffer(BLOCK)
    opening = ring.open if opens_in_ring else os.open
    path.write_bytes(bytes(3 * BLOCK))
    for writing, reading in ((os.O_RDWR, os.O_RDWR), (os.O_WRONLY, os.O_RDONLY)):
        wanted, writer = [os.urandom(BLOCK) for _ in range(3)], opening(path, writing)
        for block in wanted:
            expect(ring.call(WRITE, writer, ctypes.create_string_buffer(block, BLOCK)), BLOCK, "a write")
        reader = opening(path, reading)
        found = [ctypes.string_at(buffer, ring.call(READ, reader, buffer)) for _ in wanted]
        os.close(writer)
        os.close(reader)
        if found != wanted or path.read_bytes() != b"".join(wanted):
            return False
    return True


def is_reported(directory, command):
    reports = [(directory.parent / ".zabfs/status").read_text(), zabfs(command, "doctor").stdout]
    found = ["kernel: io_uring without" in reports[0], f"{directory.parent}: io_uring without" in reports[1]]
    expect(found[0], found[1], "whether the mount reports it, as doctor does")
    return found[0]


def read_to_the_end(path, flags=os.O_RDONLY):
    ring, buffer, parts = Ring(), ctypes.create_string_buffer(BLOCK), list[bytes]()
    fd = ring.open(path, flags)
    while part := ctypes.string_at(buffer, ring.call(READ, fd, buffer)):
        parts.append(part)
        expect(len(parts) < 10, True, f"whether {path} ends")
    os.close(fd)
    return b"".join(parts)


def other_files_keep_positions(directory, command, with_special):
    """If io_uring opens them."""
    root, wanted = directory.parent, (directory / "file").read_bytes()
    expect(read_to_the_end(directory / "file", os.O_RDWR | os.O_APPEND) == wanted, True, "a file for appending")
    zabfs(command, "snapshot", "create", f"/{directory.name}", root.name).check_returncode()
    expect(read_to_the_end(directory / ".snap" / root.name / "file") == wanted, True, "a snapshot's file")
    if with_special:
        expect(read_to_the_end(root / ".zabfs/status").count(b"  sync: "), 1, "a special file")
    with open(named_lock(directory, "view"), "r+") as lock:
        inside = root / ".zabfs/fenced/view" / lock.read().strip() / directory.name
        expect(keeps_positions(inside / "file", opens_in_ring=True), True, "right positions in a fenced view")


def positions_are_right_or_reported(a, b, command, sight):
    """A mount may blame the kernel only if it is no better off without `FUSE_ASYNC_DIO`."""
    results = {}
    for option in ("async_dio", "noasync_dio"):
        with mounted(b, command, option) as (_, directory):
            results[option] = keeps_positions(directory / option)
            expect(is_reported(directory, command), not results[option], f"whether wrong positions are reported with {option}")
    for directory in (a, b):
        expect(keeps_positions(directory / "file"), results["noasync_dio"] or sight == "unseen", "right positions by default")
        expect(is_reported(directory, command), not results["noasync_dio"], "whether wrong positions are reported by default")
        expect(keeps_positions(directory / "file", opens_in_ring=True), True, "right positions if io_uring opens the file")
        # Only a kernel that loses positions misreads special files for unseen callers (LIMITS.md).
        other_files_keep_positions(directory, command, with_special=sight == "seen" or results["noasync_dio"])
    with mounted(b, command, "write_through=always") as (_, directory):
        expect(keeps_positions(directory / "always"), True, "right positions with write_through=always")
    print(results)


def positions_are_right(a, _):
    expect(keeps_positions(a / "file"), True, "right positions")


def a_failed_write_cuts_nothing(a, b, command):
    expect(zabfs(command, "quota", "set", a, "--bytes", "3M").returncode, 0, "the status of quota set")
    ring, line = Ring(), b"synced elsewhere\n"
    for flags in (os.O_APPEND, os.O_APPEND | os.O_RDWR, os.O_APPEND | os.O_DIRECT):
        # The second size takes several requests, of which the first succeed.
        for taken, size in ((3 << 20) - 8192, 200_000), (0, 5 << 20):
            (b / "ballast").write_bytes(bytes(taken))
            (b / "log").write_bytes(b"first\n")
            fd = os.open(a / "log", os.O_CREAT | flags | (0 if flags & os.O_RDWR else os.O_WRONLY))
            with open(b / "log", "ab", buffering=0) as other:
                other.write(line * 100)
                os.fsync(other.fileno())
            result = ring.call(WRITE, fd, ctypes.create_string_buffer(size))
            expect(result < size, True, f"whether a write of {size} bytes with flags {flags:#o} fails")
            expect((b / "log").read_bytes().count(line), 100, f"lines after that write, which gave {result}")
            os.close(fd)
            (b / "log").unlink()
    (a / "own").write_bytes(bytes(3 << 20))
    with open(a / "own", "ab", buffering=0) as file:
        expect(outcome(file.write, b"more"), "EDQUOT", "a write beyond the quota")
        expect(ctypes.CDLL(None).ftruncate(file.fileno(), ctypes.c_long(10)), 0, "a program's truncation after it")
    expect((b / "own").stat().st_size, 10, "the size")


NODE = """
const fs = require('fs'), assert = require('assert'), [path, other] = process.argv.slice(1);
(async () => {
    for (const size of [3000000, 70000, 1500000]) {
        const wanted = require('crypto').randomBytes(size);
        await fs.promises.writeFile(path, wanted);
        const streamed = [];
        for await (const part of fs.createReadStream(other, { end: 2 * size })) streamed.push(part);
        for (const found of [Buffer.concat(streamed), await fs.promises.readFile(other), fs.readFileSync(path)]) {
            assert(found.equals(wanted), `a new file of ${size} bytes`);
        }
        const file = await fs.promises.open(other, 'r+');
        for (let at = 0; at < size; at += 50000) await file.write(wanted.subarray(at, at + 50000).reverse());
        await file.close();
        assert((await fs.promises.readFile(path)).equals(wanted), `a rewritten file of ${size} bytes`);
    }
})();
"""


def node_reads_and_rewrites(a, b, node):
    for here, there in ((a, b), (b, a), (a, a), (b, b)):
        subprocess.run([node, "-e", NODE, here / "file", there / "file"], check=True)


if __name__ == "__main__":
    main(globals())
