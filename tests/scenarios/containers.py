"""Overlays, references without a handle, moved directories and running programs."""

import os
import shutil
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from scenario import expect, main, outcome, wait_until


@contextmanager
def mounted(*arguments):
    subprocess.run(["mount", *arguments], check=True)
    try:
        yield arguments[-1]
    finally:
        subprocess.run(["umount", "--lazy", arguments[-1]], check=True)


def an_overlay_keeps_its_changes(a, b):
    with tempfile.TemporaryDirectory() as scratch:
        lower, merged = Path(scratch, "lower"), Path(scratch, "merged")
        for directory in (lower / "directory", merged, a / "upper", a / "work"):
            directory.mkdir(parents=True)
        for name in ("changed", "removed", "moved", "directory/inner"):
            (lower / name).write_text(name)

        def overlay(side):
            options = f"lowerdir={lower},upperdir={side}/upper,workdir={side}/work"
            return mounted("-t", "overlay", "overlay", "-o", options, merged)

        with overlay(a):
            with open(merged / "changed", "a") as file:
                file.write("!")
            os.unlink(merged / "removed")
            os.rename(merged / "moved", merged / "renamed")
            shutil.rmtree(merged / "directory")
            os.mkdir(merged / "directory")
        with overlay(b):
            found = {str(path.relative_to(merged)): path.is_dir() or path.read_text() for path in merged.rglob("*")}
        expect(found, {"changed": "changed!", "renamed": "moved", "directory": True}, "the overlay on the other mount")


def inodes(directory):
    figures = os.statvfs(directory)
    return figures.f_files - figures.f_ffree


def replace(path):
    path.with_name("new").write_text("new")
    os.rename(path.with_name("new"), path)


def references_outlive_the_name(a, b):
    before = inodes(a)
    with tempfile.NamedTemporaryFile() as mountpoint:
        for remover in (a, b):
            for remove in (os.unlink, replace):
                for old in (b"old", b"old" * 30_000):
                    for name in ("path", "bound"):
                        (remover / name).write_bytes(old)
                    fd = os.open(a / "path", os.O_PATH)
                    with mounted("--bind", a / "bound", mountpoint.name):
                        remove(remover / "path")
                        remove(remover / "bound")
                        for path in (Path(f"/proc/self/fd/{fd}"), Path(mountpoint.name)):
                            expect((path.stat().st_nlink, path.read_bytes()), (0, old), path)
                            path.write_text("changed")
                            expect(path.read_text(), "changed", path)
                    os.close(fd)
    for name in ("path", "bound"):
        os.unlink(a / name)
    os.symlink("target", a / "link")
    fd = os.open(a / "link", os.O_PATH | os.O_NOFOLLOW)
    os.unlink(b / "link")
    expect((os.fstat(fd).st_nlink, os.readlink("", dir_fd=fd)), (0, "target"), "a removed symbolic link")
    os.close(fd)
    wait_until("the files are freed", lambda: inodes(a) <= before)


def references_are_found_in_proc(a, b):
    for name in ("path", "bound", "hidden"):
        (a / name).write_text(name)
    before, fd, sockets = inodes(a), os.open(a / "path", os.O_PATH), socket.socketpair()
    hidden = os.open(a / "hidden", os.O_PATH)
    socket.send_fds(sockets[0], [b"x"], [hidden])
    os.close(hidden)
    with tempfile.NamedTemporaryFile() as mountpoint, mounted("--bind", a / "bound", mountpoint.name):
        for name in ("path", "bound", "hidden"):
            os.unlink(b / name)
        wait_until("a search has freed the file that no process has", lambda: inodes(a) < before)
        found = [Path(path).read_text() for path in (f"/proc/self/fd/{fd}", mountpoint.name)]
        expect(found, ["path", "bound"], "the files that it has found")
    os.close(fd)
    wait_until("the files are freed", lambda: inodes(a) <= before - 3)


def getcwd_and_rename_follow_a_move(a, b):
    for directory in ("current/job", "elsewhere", "third"):
        (a / directory).mkdir(parents=True)
    os.chdir(b / "current/job")
    place = b.resolve()
    # Later moves come while the names are contended, and so not leased.
    for old, new, cwd in [
        ("current", "previous", "previous/job"),
        ("previous", "elsewhere/previous", "elsewhere/previous/job"),
        ("elsewhere/previous/job", "job", "job"),
    ]:
        os.rename(a / old, a / new)
        wait_until(f"getcwd says {cwd}", lambda cwd=cwd: outcome(os.getcwd) == "ok" and os.getcwd() == str(place / cwd))
    os.rename(a / "job", a / "elsewhere/job")
    wait_until("the rename succeeds", lambda: outcome(os.rename, b / "elsewhere/job", b / "third/job") == "ok")
    expect(os.getcwd(), str(place / "third/job"), "the working directory after this mount's rename")


def a_running_program_is_not_overwritten(a, b):
    shutil.copy("/bin/cat", a / "cat")
    for runner, writer in ((b, a), (a, b)):
        earlier = os.open(writer / "cat", os.O_WRONLY)
        program = subprocess.Popen([runner / "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

        def echoes(program=program):
            program.stdin.write(b"x")
            expect(program.stdout.read(1), b"x", "the program's answer")

        echoes()
        changes = [(os.open, writer / "cat", os.O_WRONLY), (os.truncate, writer / "cat", 0), (os.write, earlier, b"x")]
        expect([outcome(*change) for change in changes], ["ETXTBSY"] * 3, "open, truncate and write")
        os.close(earlier)
        expect(outcome(os.open, runner / "cat", os.O_RDONLY | os.O_TRUNC), "ETXTBSY", "emptying it where it runs")
        expect(os.path.getsize(runner / "cat"), os.path.getsize("/bin/cat"), "its size")
        echoes()
        program.communicate()
        expect(program.returncode, 0, "the program's exit code")
        wait_until("it can be overwritten", lambda path=writer / "cat": outcome(shutil.copy, shutil.which("cat"), path) == "ok")


if __name__ == "__main__":
    main(globals())
