"""Read leases as programs meet them: what is cached, and what another mount's change does to that."""

import contextlib
import mmap
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from scenario import Actor, expect, in_parallel, main, outcome, sized, wait_until

# In its znode, and in chunks.
SIZES = (4096, 100_000)


@contextlib.contextmanager
def frozen(*pids):
    for pid in pids:
        os.kill(int(pid), signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(int(pid), signal.SIGCONT)


def leases(directory):
    status = (directory.parent / ".zabfs/status").read_text()
    return int(status.split("cache: ")[1].split()[0])


def state(directory):
    """Everything that a program can see of a directory."""

    def of(path):
        found = path.lstat()
        contents = path.read_bytes() if path.is_file() else None
        return found.st_ino, found.st_mode, found.st_nlink, found.st_mtime_ns, contents, os.listxattr(path)

    names = {name: outcome(os.lstat, directory / name) for name in ("f", "g", "h", "d", "d/f")}
    return names, of(directory), {path.name: of(path) for path in directory.iterdir()}


def cached_names_and_attributes_follow_every_change(a, b):
    changes = [
        lambda d: (d / "f").write_bytes(b"small"),
        lambda d: (d / "f").chmod(0o600),
        lambda d: os.setxattr(d / "f", "user.x", b"1"),
        lambda d: os.link(d / "f", d / "g"),
        lambda d: (d / "g").write_bytes(b"large" * 20_000),
        lambda d: (d / "f").rename(d / "h"),
        lambda d: (d / "d").mkdir(),
        lambda d: (d / "g").rename(d / "d/f"),
        lambda d: os.truncate(d / "h", 3),
        lambda d: (d / "d/f").unlink(),
        lambda d: (d / "d").rmdir(),
    ]
    # Each in a directory of its own, because contended inodes are not leased.
    for count in range(1, len(changes) + 1):
        here, there = a / str(count), b / str(count)
        there.mkdir()
        for change in changes[: count - 1]:
            change(there)
        before = state(here)
        expect(state(here), before, "a second reading")
        changes[count - 1](there)
        expect(state(here), state(there), f"the tree after change {count}")
        expect(state(here) != before, True, f"change {count} shows")
    expect(leases(a) > len(changes), True, "the reader has leases")


def a_file_opened_under_a_lease_survives_its_removal(a, b):
    for size in SIZES:
        for number, remover in enumerate((a, b)):
            name = f"{size}-{number}"
            (b / name).mkdir()
            (b / name / "f").write_bytes(b"x" * size)
            (a / name / "f").read_bytes()
            with open(a / name / "f", "rb") as file:
                (remover / name / "f").unlink()
                expect((os.fstat(file.fileno()).st_nlink, file.read()), (0, b"x" * size), "the open file")


def mappings_and_sendfile_see_another_mounts_write(a, b):
    for size in SIZES:
        (b / str(size)).write_bytes(b"0" * size)
        times = (b / str(size)).stat()
        with open(a / str(size), "rb") as mine, open(b / str(size), "r+b", buffering=0) as theirs:
            view = mmap.mmap(mine.fileno(), 0, prot=mmap.PROT_READ)
            reader, writer = os.pipe()
            for digit in b"123456789":
                expect(view[0], digit - 1, "the mapped byte")
                os.pwrite(theirs.fileno(), bytes([digit]), 0)
                # As `rsync -t --inplace` does: neither size nor mtime tells.
                os.utime(theirs.fileno(), ns=(times.st_atime_ns, times.st_mtime_ns))
                if digit % 2:
                    os.fstat(mine.fileno())
                    os.sendfile(writer, mine.fileno(), 0, 1)
                    expect(os.read(reader, 1)[0], digit, "the byte from sendfile")
                wait_until("the mapping shows the write", lambda view=view, digit=digit: view[0] == digit)


def remove(directory, names):
    for name in names:
        (directory / name).unlink()


def two_mounts_remove_each_others_cached_names(a, b):
    for round_number in range(sized(4, 10)):
        here, there = a / str(round_number), b / str(round_number)
        here.mkdir()
        names = [str(number) for number in range(20)]
        for name in names:
            (here / name).touch()
        for name in names:
            expect((there / name).stat().st_ino, (here / name).stat().st_ino, name)
        in_parallel((remove, here, names[::2]), (remove, there, names[1::2]))
        expect((os.listdir(here), os.listdir(there)), ([], []), "the listings")


def a_change_after_a_failover_recalls_what_was_cached(a, b, leader):
    (b / "f").write_bytes(b"old")
    (b / "g").touch()
    expect(((a / "f").read_bytes(), (a / "g").exists()), (b"old", True), "before")
    os.kill(int(leader), signal.SIGKILL)
    (b / "f").write_bytes(b"newer")
    (b / "g").unlink()
    expect(((a / "f").stat().st_size, (a / "f").read_bytes(), (a / "g").exists()), (5, b"newer", False), "after")


def requests_read(pid):
    return int(Path(f"/proc/{pid}/io").read_text().split("syscr: ")[1].split()[0])


def without_the_kernel_cache_every_stat_reaches_the_mount(a, _b, mount):
    (a / "f").touch()
    before = requests_read(mount)
    for _ in range(1000):
        (a / "f").stat()
    expect(requests_read(mount) - before >= 1000, True, "the mount read a request for each")


def a_warm_tree_is_read_without_the_servers(a, b, servers):
    for number in range(50):
        (b / str(number)).write_bytes(b"%d" % number)

    def is_read_from_the_cache():
        before, found = state(a), []
        reader = threading.Thread(target=lambda: found.append(state(a)))
        with frozen(*servers.split(",")):
            reader.start()
            reader.join(1)
            is_done = not reader.is_alive()
        reader.join()
        expect(found, [before], "the tree")
        return is_done

    # The directory is not leased while it counts as contended.
    wait_until("the tree is read while the servers are frozen", is_read_from_the_cache)


def change_the_rest(directory):
    with open(directory / "large", "r+b") as file:
        file.write(b"new")
    (directory / "removed").unlink()
    (directory / "absent").touch()


def waits_for(mount, directory, change):
    """Makes a change, and returns whether it was seen waiting for that mount.

    A removal is listed for one round trip even if nothing is awaited: it is sent again, to keep the file for that mount.
    """
    sightings = 0
    with ThreadPoolExecutor() as pool:
        changing = pool.submit(change)
        while wait([changing], 0.01).not_done:
            sightings += f"pid {mount} mount " in (directory.parent / ".zabfs/waiting").read_text()
        changing.result()
    return sightings > 10


def read_everything(a, b):
    for name, size in (("small", 3), ("second", 3), ("large", 100_000), ("removed", 100_000)):
        (b / name).write_bytes(b"o" * size)

    def is_leased():
        state(a)
        return leases(a) >= 5

    wait_until("the reader has leases", is_leased)
    expect((a / "absent").exists(), False, "the absent name")


def hold_open(path):
    with open(path, "rb") as file:
        yield None
        yield file.read()


def outlast_the_last_heartbeat(directory):
    """Changes another leased file after the first one.

    A heartbeat that waited for its quorum round during the first recall has extended the other leases by its 750 ms.
    """
    (directory / "second").write_bytes(b"new")


def a_frozen_reader_delays_a_writer_once(a, b, mount):
    read_everything(a, b)
    reader = Actor(hold_open, a / "removed")
    reader.step()
    with frozen(mount):
        # The reader's session outlasts the test, so only the end of its leases can end this wait.
        expect(waits_for(mount, b, lambda: (b / "small").write_bytes(b"new")), True, "the first change waits")
        outlast_the_last_heartbeat(b)
        expect(waits_for(mount, b, lambda: change_the_rest(b)), False, "later changes wait")
    expect(state(a), state(b), "the tree after the thaw")
    expect(reader.step(), b"o" * 100_000, "the file that the reader had open")
    reader.stop()


def a_killed_reader_delays_a_writer_once(a, b, mount):
    read_everything(a, b)
    os.kill(int(mount), signal.SIGKILL)
    (b / "small").write_bytes(b"new")
    outlast_the_last_heartbeat(b)
    expect(waits_for(mount, b, lambda: change_the_rest(b)), False, "later changes wait")


def a_file_that_moved_during_a_pause_opens(a, b, mount):
    (b / "old").touch()
    (a / "old").stat()
    with frozen(mount):
        # It returns when the frozen mount's leases have ended.
        (b / "old").rename(b / "new")
    os.close(os.open(a / "new", os.O_RDWR))


if __name__ == "__main__":
    main(globals())
