"""A user keeps making a change on one mount, while root takes the right to it away on another."""

import ctypes
import fcntl
import itertools
import multiprocessing
import os
import socket
import struct
import tempfile
from contextlib import contextmanager
from pathlib import Path

from permissions import ACL, GROUP, OTHER, USER, become_user, paths
from scenario import Actor, expect, main, named_lock, outcome, sized, wait_until
from unseen import LIBC

ACCESS = "system.posix_acl_access"
AT_FDCWD, AT_STATX_DONT_SYNC, STATX_CTIME, CTIME_OFFSET = -100, 0x4000, 0x80, 96
FS_IOC_GETFLAGS, FS_IOC_SETFLAGS, FS_APPEND_FL = 0x80086601, 0x40086602, 0x20


def acl_with_writer(user):
    return struct.pack("<I" + "HHi" * 5, 2, 0x01, 7, -1, 0x02, 7, user, 0x04, 5, -1, 0x10, 7, -1, 0x20, 5, -1)


def places(a, b, mode):
    """A new directory for each round, on both mounts."""
    for _ in range(sized(2, 60)):
        place = Path(tempfile.mkdtemp(dir=b))
        place.chmod(mode)
        yield a / place.name, place


@contextmanager
def repeating(directory, call, refusal):
    """The user repeats `call`, with a running number, until it fails or the block has ended."""

    def repeat():
        become_user(directory)
        for number in itertools.count():
            is_last = revoked.is_set()
            if (result := outcome(call, number)) != "ok" or is_last:
                yield result
            calls.value = number

    calls, revoked = multiprocessing.Value("q", 0, lock=False), multiprocessing.Event()
    user = Actor(repeat)
    user.begin()
    wait_until("the calls succeed", lambda: calls.value > 2)
    yield
    revoked.set()
    expect(user.result(), refusal, f"the last call in {directory}")
    user.stop()


def cached_ctime(path):
    """That in the answer to this mount's last call."""
    result = ctypes.create_string_buffer(256)
    expect(LIBC.statx(AT_FDCWD, bytes(path), AT_STATX_DONT_SYNC, STATX_CTIME, result), 0, "statx")
    seconds, nanoseconds = struct.unpack_from("qI", result, CTIME_OFFSET)
    return seconds * 10**9 + nanoseconds


def create_and_unlink(_):
    os.close(os.open("f", os.O_CREAT | os.O_RDONLY))
    os.unlink("f")


def rename_and_back(number):
    if number == 0:
        Path("own").touch()
    os.rename("own", "f")
    os.rename("f", "own")


def a_chmod_undoes_no_chown_of_a_lock(a, b):
    here, there = named_lock(a, b.name), named_lock(b, b.name)
    for _ in range(sized(10, 100)):
        os.chown(there, USER, USER)
        wait_until("the change arrives", lambda: here.stat().st_uid == USER)
        with repeating(here.parent, lambda _: os.chmod(here.name, 0o600), "EPERM"):
            os.chown(there, OTHER, OTHER)
        expect(there.stat().st_uid, OTHER, "the owner")


def no_change_of_a_file_follows_its_chown(a, b):
    calls = [
        (lambda _: os.setxattr("f", ACCESS, ACL), "EPERM"),
        (lambda _: os.removexattr("f", ACCESS), "EPERM"),
        (lambda _: os.setxattr("f", "user.x", b""), "EACCES"),
    ]
    if Path("/proc/sys/fs/protected_hardlinks").read_text() == "1\n":
        calls.append((lambda number: os.link("f", str(number)), "EPERM"))
    for index, (call, refusal) in enumerate(calls):
        for here, there in places(a, b, 0o777):
            (file := there / "f").touch(0o644)
            os.chown(file, USER, USER)
            with repeating(here, call, refusal):
                os.chown(file, OTHER, OTHER)
                given = cached_ctime(file)
            expect(file.stat().st_ctime_ns, given, f"the time of the last change, beside call {index}")


def no_entry_changes_in_a_closed_directory(a, b):
    calls = [lambda number: os.mkdir(str(number)), create_and_unlink, rename_and_back]
    revocations = {
        "chmod": lambda path: path.chmod(0o755),
        "setfacl": lambda path: os.setxattr(path, ACCESS, acl_with_writer(OTHER)),
    }
    for call, (title, revoke) in itertools.product(calls, revocations.items()):
        for here, there in places(a, b, 0o775):
            os.setxattr(there, ACCESS, acl_with_writer(USER))
            with repeating(here, call, "EACCES"):
                revoke(there)
            last = there.stat()
            expect(last.st_mtime_ns != last.st_ctime_ns, True, f"{title} came after the last {call.__name__}")


def a_sticky_directory_keeps_another_users_file(a, b):
    for call in create_and_unlink, rename_and_back:
        for here, there in places(a, b, 0o1777):
            (there / "new").write_text("root's")
            with repeating(here, call, "EPERM"):
                (there / "new").rename(there / "f")
            expect((there / "f").read_text(), "root's", f"the file beside {call.__name__}")


def an_owner_clears_no_flag(a, b):
    def flags(path, command, value=0):
        with open(path, "rb") as file:
            return struct.unpack("i", fcntl.ioctl(file, command, struct.pack("i", value)))[0]

    for here, there in places(a, b, 0o755):
        (file := there / "f").touch()
        os.chown(file, USER, USER)
        with repeating(here, lambda _: flags("f", FS_IOC_SETFLAGS), "EPERM"):
            flags(file, FS_IOC_SETFLAGS, FS_APPEND_FL)
        expect(flags(file, FS_IOC_GETFLAGS), FS_APPEND_FL, "the flags")
        flags(file, FS_IOC_SETFLAGS)


def a_repeated_check_reads_the_acl(a, b):
    """Only the file's ACL lets the user link it. A change of the directory has that checked again."""
    for here, there in places(a, b, 0o777):
        (there / "f").touch()
        os.setxattr(there / "f", ACCESS, acl_with_writer(USER))
        with repeating(here, lambda number: os.link("f", str(number)), "ok"):
            for mode in [0o773, 0o777] * 10:
                there.chmod(mode)


def a_user_who_keeps_the_right_notices_nothing(a, b, command):
    """The right comes from a supplementary group, which a FUSE request does not name."""

    def bind(number):
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(number))

    def touch(_):
        os.utime(os.open(".", os.O_RDONLY))

    def use(directory, call):
        become_user(directory)
        for number in itertools.count():
            yield outcome(call, number)

    changes = [
        lambda path: os.chown(path, OTHER, GROUP),
        lambda path: os.chmod(path, 0o3770),
        lambda path: os.setxattr(path, ACCESS, acl_with_writer(USER)),
        lambda path: os.chown(path, 0, GROUP),
        lambda path: os.removexattr(path, ACCESS),
    ]
    for directory, _ in paths(a, b, command):
        for call in create_and_unlink, rename_and_back, bind, touch:
            here, there = next(places(directory, b, 0o777))
            user = Actor(use, here, call)
            for index, change in enumerate(2 * changes):
                change(there)
                expect(user.step(), "ok", f"{call.__name__} after change {index} in {directory}")
            user.stop()


if __name__ == "__main__":
    main(globals())
