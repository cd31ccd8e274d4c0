"""SEEK_DATA and SEEK_HOLE, punching, and copy_file_range."""

import ctypes
import mmap
import os
import random
import re

from scenario import expect, main, outcome

BLOCK, MIB, TIB = 4096, 1 << 20, 1 << 40
PUNCH, ZERO = 0x03, 0x10
LIBC = ctypes.CDLL(None, use_errno=True)


def create(path):
    return os.open(path, os.O_RDWR | os.O_CREAT)


def fallocate(fd, mode, offset, length):
    status = LIBC.fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length))
    expect((status, status and ctypes.get_errno()), (0, 0), "fallocate")


def spans(path):
    """Start and end of each run of data."""
    fd, found, end = os.open(path, os.O_RDONLY), [], 0
    while outcome(os.lseek, fd, end, os.SEEK_DATA) != "ENXIO":
        start = os.lseek(fd, end, os.SEEK_DATA)
        end = os.lseek(fd, start, os.SEEK_HOLE)
        found.append((start, end))
    os.close(fd)
    return found


def copy(source, target, length, offset, target_offset):
    done = 0
    while done < length and (count := os.copy_file_range(source, target, length - done, offset + done, target_offset + done)):
        done += count
    return done


def seeks_find_data_and_holes(a, b):
    special = a.parent / ".zabfs/status"
    size = special.stat().st_size
    expect(spans(special), [(0, size)] if size else [], "a special file")
    fd = create(a / "file")
    os.write(fd, b"x" * BLOCK)
    os.ftruncate(fd, TIB)
    expect(spans(b / "file"), [(0, BLOCK)], "an inline file that was extended")
    expect(outcome(os.lseek, fd, TIB, os.SEEK_HOLE), "ENXIO", "a hole at the end")
    wanted = [(0, BLOCK), (4 * MIB - BLOCK, 4 * MIB + BLOCK), (6 * MIB, 6 * MIB + 2 * BLOCK), (TIB - BLOCK, TIB)]
    for start, end in wanted[1:]:
        os.pwrite(fd, b"x" * (end - start), start)
    for side in (a, b):
        expect(spans(side / "file"), wanted, "a sparse file")
    os.truncate(b / "file", 6 * MIB + BLOCK)
    os.truncate(b / "file", TIB)
    wanted[2:] = [(6 * MIB, 6 * MIB + BLOCK)]
    expect(spans(a / "file"), wanted, "after a truncation")
    with mmap.mmap(fd, BLOCK, offset=100 * MIB) as mapping:
        mapping[:] = b"x" * BLOCK
        expect(spans(a / "file"), [*wanted, (100 * MIB, 100 * MIB + BLOCK)], "with a dirty page")


def a_terabyte_is_punched_and_copied(a, b):
    source, target = create(a / "source"), create(a / "target")
    wanted = [(start, start + BLOCK) for start in (0, 5 * MIB, TIB // 3 // BLOCK * BLOCK, TIB - MIB)]
    os.pwrite(target, b"old", TIB // 2)
    for start, _ in wanted:
        os.pwrite(source, b"x" * BLOCK, start)
    os.ftruncate(source, TIB)
    expect(copy(source, target, 2 * TIB, 0, 0), TIB, "bytes copied")
    expect((spans(b / "target"), os.stat(b / "target").st_size), (wanted, TIB), "the copy")
    fallocate(source, PUNCH, BLOCK, TIB - 2 * MIB)
    expect(spans(b / "source"), [wanted[0], wanted[-1]], "after punching")
    expect(os.stat(b / "source").st_blocks * 512, 2 * BLOCK, "allocated bytes")
    fallocate(target, ZERO, 1, 2 * TIB)
    expect((spans(b / "target"), os.pread(target, 2, 0)), (wanted[:1], b"x\0"), "after zeroing")
    expect(os.stat(b / "target").st_size, 2 * TIB + 1, "the size after zeroing")


def copies_equal_a_model(a, b):
    generator = random.Random(1)
    for limit in (20_000, 10 * MIB):
        names = [f"first{limit}", f"second{limit}"]
        fds, models = [create(a / name) for name in names], [bytearray(), bytearray()]

        def store(model, offset, data):
            model.extend(bytes(max(0, offset - len(model)) if data else 0))
            model[offset : offset + len(data)] = data

        for step in range(30):
            source, target = generator.randrange(2), generator.randrange(2)
            offset, to, length = (generator.randrange(limit // part) for part in (2, 1, 3))
            if step % 7 == 6:
                os.truncate(b / names[target], 0)
                models[target].clear()
            data = generator.randbytes(length // 2 + 1)
            os.pwrite(fds[source], data, offset + length // 4)
            store(models[source], offset + length // 4, data)
            if source == target and abs(offset - to) < length:
                continue
            data = bytes(models[source][offset : offset + length])
            # A file that grows would give more.
            length = len(data) if source == target else length
            expect(copy(fds[source], fds[target], length, offset, to), len(data), f"bytes copied in step {step}")
            store(models[target], to, data)
            expect((b / names[target]).read_bytes() == models[target], True, f"contents are equal in step {step}")


def a_copy_bypasses_the_mount(a, b, mount):
    def traffic():
        """Bytes that the mount has exchanged with the kernel and read from files."""
        with open(f"/proc/{mount}/io") as counters:
            return sum(map(int, re.findall(r"[rw]char: (\d+)", counters.read())))

    data = random.Random(2).randbytes(16 * MIB)
    (b / "source").write_bytes(data)
    before = traffic()
    expect(copy(os.open(a / "source", os.O_RDONLY), create(a / "target"), len(data), 0, 0), len(data), "bytes copied")
    expect(traffic() - before < len(data) // 2, True, "the mount has moved less than half of the bytes")
    expect((b / "target").read_bytes() == data, True, "the contents are equal")


if __name__ == "__main__":
    main(globals())
