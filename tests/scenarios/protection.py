"""POSIX ACLs, the flags of chattr(1), and relatime."""

import fcntl
import os
import stat
import struct

from scenario import Actor, expect, main, outcome, wait_until

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
USER = 4001
GET_FLAGS, SET_FLAGS = 0x80086601, 0x40086602
IMMUTABLE, APPEND_ONLY = 0x10, 0x20
CHUNKED = 100_000


def acl(owner, user, group, mask, others):
    entries = [(1, owner, -1), (2, user, USER), (4, group, -1), (0x10, mask, -1), (0x20, others, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def mode(path):
    return stat.S_IMODE(os.lstat(path).st_mode)


def opens(path, flags):
    return outcome(lambda: os.close(os.open(path, flags)))


def tries_as_user(directory):
    os.chdir(directory)
    os.setgroups([])
    os.setgid(USER)
    os.setuid(USER)
    while True:
        yield opens("file", os.O_RDONLY), opens("file", os.O_WRONLY)


def acls_are_enforced_on_every_mount(a, b):
    (a / "file").touch()
    users = [Actor(tries_as_user, side) for side in (a, b)]
    steps = [
        (lambda: os.chmod(a / "file", 0o640), ("EACCES", "EACCES")),
        (lambda: os.setxattr(a / "file", ACCESS, acl(6, 6, 4, 6, 0)), ("ok", "ok")),
        (lambda: os.chmod(b / "file", 0o640), ("ok", "EACCES")),
        (lambda: os.setxattr(b / "file", ACCESS, acl(6, 0, 6, 6, 6)), ("EACCES", "EACCES")),
        (lambda: os.removexattr(a / "file", ACCESS), ("ok", "ok")),
    ]
    for number, (change, wanted) in enumerate(steps):
        change()
        expect([user.step() for user in users], [wanted] * 2, f"reading and writing after step {number}")
    expect((mode(b / "file"), os.listxattr(b / "file")), (0o666, []), "what is left of the ACL")


def default_acls_are_inherited_instead_of_the_umask(a, b):
    os.umask(0o077)
    (a / "shared").mkdir()
    # Enough for a mount that defers to lease the directory.
    for number in range(8):
        (a / "shared" / f"before{number}").touch()
    os.setxattr(a / "shared", DEFAULT, acl(7, 7, 5, 7, 5))
    (a / "shared/inner").mkdir()
    for number in range(8):
        (a / "shared/inner" / f"file{number}").touch()
    (a / "shared/file").touch()
    os.mkfifo(a / "shared/fifo", 0o640)
    os.symlink("file", a / "shared/link")
    for side in (a, b):
        modes = [mode(side / "shared" / name) for name in ("before7", "inner", "inner/file7", "file", "fifo", "link")]
        expect(modes, [0o600, 0o775, 0o664, 0o664, 0o640, 0o777], "modes")
        expect(os.getxattr(side / "shared/inner/file7", ACCESS), acl(6, 7, 5, 6, 4), "a file's ACL")
        expect(os.getxattr(side / "shared/inner", DEFAULT), acl(7, 7, 5, 7, 5), "a directory's default ACL")
    unnamed = os.open(a / "shared", os.O_TMPFILE | os.O_WRONLY, 0o666)
    expect(os.getxattr(unnamed, ACCESS), acl(6, 7, 5, 6, 4), "the ACL of a file without a name")
    os.removexattr(b / "shared", DEFAULT)
    (a / "shared/after").touch()
    expect(mode(b / "shared/after"), 0o600, "the mode without a default ACL")


def flags(path, wanted=None):
    fd = os.open(path, os.O_RDONLY)
    try:
        if wanted is not None:
            fcntl.ioctl(fd, SET_FLAGS, struct.pack("I4x", wanted))
        return struct.unpack("I4x", fcntl.ioctl(fd, GET_FLAGS, bytes(8)))[0] & (IMMUTABLE | APPEND_ONLY)
    finally:
        os.close(fd)


def expect_unchangeable(file):
    changes = {
        "open": lambda: os.open(file, os.O_WRONLY),
        "O_TRUNC": lambda: os.open(file, os.O_WRONLY | os.O_APPEND | os.O_TRUNC),
        "truncate": lambda: os.truncate(file, 0),
        "chmod": lambda: os.chmod(file, 0o600),
        "utime": lambda: os.utime(file, (1, 1)),
        "setxattr": lambda: os.setxattr(file, "user.a", b"b"),
        "link": lambda: os.link(file, file.with_name("new")),
        "rename": lambda: os.rename(file, file.with_name("new")),
        "unlink": lambda: os.unlink(file),
    }
    expect({name: outcome(change) for name, change in changes.items()}, dict.fromkeys(changes, "EPERM"), file)


def flags_are_enforced_on_every_mount(a, b):
    for size in (10, CHUNKED):
        earlier = [os.open(side / "file", os.O_WRONLY | os.O_CREAT) for side in (a, b)]
        for fd in earlier:
            os.write(fd, b"x" * size)
        flags(a / "file", IMMUTABLE)
        expect({outcome(os.pwrite, fd, b"y", 0) for fd in earlier * 4}, {"EPERM"}, "writes through earlier descriptors")
        for side in (a, b):
            expect(flags(side / "file"), IMMUTABLE, "the flags")
            expect_unchangeable(side / "file")
            expect(opens(side / "file", os.O_WRONLY | os.O_APPEND), "EPERM", "appending to an immutable file")
        flags(b / "file", APPEND_ONLY)
        for side in (a, b):
            expect_unchangeable(side / "file")
            fd = os.open(side / "file", os.O_WRONLY | os.O_APPEND)
            os.write(fd, b"z")
            fcntl.fcntl(fd, fcntl.F_SETFL, 0)
            expect(outcome(os.pwrite, fd, b"y", 0), "EPERM", "an overwrite after O_APPEND was cleared")
            os.close(fd)
        expect((b / "file").read_bytes(), b"x" * size + b"zz", "the contents")
        flags(a / "file", 0)
        os.unlink(b / "file")
    for number in range(8):
        (a / f"entry{number}").touch()
    flags(a, APPEND_ONLY)
    (a / "added").touch()
    expect([outcome(os.unlink, side / "added") for side in (a, b)], ["EPERM"] * 2, "removing from the directory")
    flags(a, IMMUTABLE)
    expect([outcome(os.mkdir, side / "refused") for side in (a, b)], ["EPERM"] * 2, "adding to the directory")
    flags(b, 0)
    os.unlink(a / "added")


def only_the_first_mount_updates_access_times(a, b):
    (a / "file").write_text("x")
    (a / "directory").mkdir()
    for name, read in (("file", lambda path: path.read_text()), ("directory", os.listdir)):
        read(a / name)
        os.utime(a / name, (1, 2))
        before = os.stat(a / name)
        read(b / name)
        expect(os.stat(a / name).st_atime, 1, f"the access time of the {name} without relatime")
        read(a / name)
        wait_until("the access time is updated", lambda name=name: os.stat(b / name).st_atime > 1)
        after = os.stat(b / name)
        expect((after.st_mtime_ns, after.st_ctime_ns), (before.st_mtime_ns, before.st_ctime_ns), "the other times")
        read(a / name)
        expect(os.stat(a / name).st_atime_ns, after.st_atime_ns, "the access time after another read")
    os.utime(a / "file", (1, 2))
    os.read(os.open(a / "file", os.O_RDONLY | os.O_NOATIME), 1)
    expect(os.stat(a / "file").st_atime, 1, "the access time after a read with O_NOATIME")


if __name__ == "__main__":
    main(globals())
