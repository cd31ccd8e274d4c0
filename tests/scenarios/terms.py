"""What a mount defers under terms. The first mount has cache=full, the second cache=strict."""

import fcntl
import mmap
import os
import resource
import signal
import struct
import subprocess
import threading
from pathlib import Path

from caching import frozen
from deferral import sync
from scenario import TIMEOUT, expect, main, outcome, wait_until

BODY = bytes(range(250)) * 400
# Shorter than the window of deferred work, and than the horizon of leases.
PROMPT = 0.8


def returns_without(servers, call):
    """Whether the call returns while the servers are stopped. It has returned in the end."""
    thread = threading.Thread(target=call)
    with frozen(*servers.split(",")):
        thread.start()
        thread.join(PROMPT)
        has_returned = not thread.is_alive()
    thread.join(TIMEOUT)
    return has_returned


def warmed(parent, name):
    """A new directory, in which the mount has begun to stage files."""
    directory = parent / name
    directory.mkdir()
    for number in range(4):
        (directory / f"warm-{number}").write_bytes(BODY)
    sync(parent)
    return directory


def nothing_commits_before_a_staged_file(a, b, mount, data_servers):
    def write(directory):
        (directory / "new").write_bytes(BODY)
        (directory / "new").rename(directory / "photo")
        (directory / "done").touch()

    names = iter(map(str, range(1000)))

    def is_staged():
        directory = warmed(a, next(names))
        has_returned = returns_without(data_servers, lambda: write(directory))
        expect((b / directory.name / "photo").read_bytes(), BODY, "the file after the outage")
        return has_returned

    wait_until("close returns without the data servers", is_staged)
    directory = warmed(a, "killed")
    # Its kill may end a call with an error.
    writer = threading.Thread(target=outcome, args=(write, directory))
    with frozen(*data_servers.split(",")):
        writer.start()
        writer.join(PROMPT)
        os.kill(int(mount), signal.SIGKILL)
    writer.join(TIMEOUT)
    left = {path.name: path.stat().st_size for path in (b / "killed").iterdir() if "warm" not in path.name}
    expect(left in ({}, {"new": 0}), True, f"{left} is what was there before the file's bytes")


def acl(*entries):
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


SHARED = acl((1, 7, -1), (2, 7, 7), (4, 5, -1), (0x10, 7, -1), (0x20, 1, -1))


def work(directory):
    (directory / "d").mkdir(0o770)
    (directory / "d/small").write_bytes(b"small")
    (directory / "large").write_bytes(BODY)
    (directory / "soft").symlink_to("large")
    os.setxattr(directory / "large", "user.origin", b"camera")
    os.setxattr(directory / "d/small", "user.gone", b"")
    os.removexattr(directory / "d/small", "user.gone")
    with open(directory / "d/small", "ab") as file:
        file.write(b" and more")
    (directory / "d/small").chmod(0o600)
    (directory / "plain").touch()
    os.setxattr(directory / "plain", "system.posix_acl_access", acl((1, 6, -1), (4, 4, -1), (0x20, 0, -1)))
    (directory / "removed").touch()
    (directory / "removed").unlink()


def state(directory):
    def of(path):
        found = path.lstat()
        xattrs = {} if path.is_symlink() else {name: os.getxattr(path, name) for name in os.listxattr(path)}
        return oct(found.st_mode), found.st_size if path.is_file() else 0, found.st_blocks, xattrs

    return {name: of(directory / name) for name in ("d", "d/small", "large", "soft", "plain")}


def a_home_directory_defers_like_any_other(a, b, servers, *quota_command):
    subprocess.run([*quota_command, f"/{a.name}"], check=True)
    os.setxattr(b, "system.posix_acl_default", SHARED)
    os.setxattr(b, "user.owner", b"ada")
    (b / "synchronous").mkdir()
    work(b / "synchronous")
    wanted = state(b / "synchronous")
    names: list[str] = []

    def is_deferred():
        names.append(str(len(names)))
        directory = warmed(a, names[-1])
        has_returned = returns_without(servers, lambda: work(directory))
        expect(state(directory), wanted, "what the mount shows")
        return has_returned

    wait_until("the work returns without the metadata servers", is_deferred)
    # Only now: once both mounts use the parent, the next attempt's mkdir has its leases withheld for a second.
    for name in names:
        expect(state(b / name), wanted, "what it has committed")
    expect(outcome(os.setxattr, a / "0/large", "user.origin", b"x", os.XATTR_CREATE), "EEXIST", "a second creation")


def extended_attributes_are_cached_until_they_change(a, b, servers):
    (a / "f").touch()
    for value in (b"first", b"second"):
        os.setxattr(a / "f", "user.x", value)
        seen: list[tuple] = []

        def read(seen=seen):
            seen.append((os.listxattr(b / "f"), os.getxattr(b / "f", "user.x"), outcome(os.getxattr, b / "f", "user.y")))

        def is_cached(read=read):
            read()
            return returns_without(servers, read)

        wait_until("they are read without the metadata servers", is_cached)
        expect(seen, [(["user.x"], value, "ENODATA")] * len(seen), "what was read")
    os.removexattr(b / "f", "user.x")
    expect(os.listxattr(b / "f"), [], "the names after the mount's own change")


def a_clean_mapping_survives_a_lock(a, b):
    (a / "data").write_bytes(BODY)
    with open(b / "data", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:

        def read_under_lock():
            with Path(b / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                before = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
                return mapping[:], resource.getrusage(resource.RUSAGE_SELF).ru_majflt - before

        wait_until("a lock costs no fault", lambda: read_under_lock() == (BODY, 0))
        with open(a / "data", "r+b") as writer:
            writer.write(BODY[::-1])
        expect(read_under_lock()[0], BODY[::-1], "the mapping after another mount's write")


if __name__ == "__main__":
    main(globals())
