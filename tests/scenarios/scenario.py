"""Helpers for scenarios: Python programs that the process tests run as `python3 FILE CASE DIR_A DIR_B [ARGUMENT...]`.

DIR_A and DIR_B are one empty directory, seen through two mounts. A case is a function of the file; it fails by raising.
"""

import errno
import multiprocessing
import os
import sys
import time
import traceback
from pathlib import Path

TIMEOUT = 60


def sized(ci, long):
    """`long` with `scripts/test --long` or `--full`."""
    return ci if os.environ.get("ZABFS_TEST_SIZE", "ci") == "ci" else long


def main(cases):
    name, a, b, *arguments = sys.argv[1:]
    cases[name](Path(a), Path(b), *arguments)


def expect(found, wanted, subject):
    if found != wanted:
        raise AssertionError(f"{subject}: found {found!r:.200}, wanted {wanted!r:.200}")


def outcome(call, *arguments):
    """The name of the call's errno, or "ok"."""
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    return "ok"


def wait_until(subject, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {subject}")
        time.sleep(0.01)


def named_lock(directory, name):
    return directory.parent / ".zabfs/locks" / name


def in_parallel(*calls):
    """Runs each (function, arguments...) in a process of its own."""
    processes = [multiprocessing.Process(target=call[0], args=call[1:], daemon=True) for call in calls]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        expect(process.exitcode, 0, "exit code of a parallel process")


class Actor:
    """A child process that runs a generator one step at a time."""

    def __init__(self, generator, *arguments):
        self.pipe, theirs = multiprocessing.Pipe()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                self.pipe.close()
                steps = generator(*arguments)
                while theirs.recv():
                    theirs.send(next(steps, None))
            except EOFError:
                pass
            finally:
                # The child must never return into its parent's code.
                if sys.exception():
                    traceback.print_exc()
                os._exit(0)
        theirs.close()

    def begin(self):
        self.pipe.send(True)

    def result(self):
        if not self.pipe.poll(TIMEOUT):
            raise AssertionError("a step did not end")
        return self.pipe.recv()

    def step(self):
        self.begin()
        return self.result()

    def stop(self):
        self.pipe.send(False)
        os.waitpid(self.pid, 0)


def loses_positions(mountpoint):
    """Whether this kernel's io_uring makes the mount give the page cache to callers that it cannot see."""
    return "kernel: io_uring without" in (mountpoint / ".zabfs/status").read_text()
