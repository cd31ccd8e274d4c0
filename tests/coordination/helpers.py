"""Small steps that several of the tests beside this file take."""

import os
import select
import subprocess
from pathlib import Path
from typing import IO

from support import TIMEOUT, error_of, wait_until

FULL = bool(os.environ.get("FULL"))
NOBODY = 65534


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout
    return process.stdout.readline().rstrip("\n")


def lines_in(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def is_readable(file: IO[bytes] | int, seconds: float = TIMEOUT) -> bool:
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


def try_open(path: Path, flags: int = os.O_WRONLY) -> str:
    """The outcome of opening and closing a file without waiting."""
    return error_of(lambda: os.close(os.open(path, flags | os.O_NONBLOCK)))


def wait_for_waiters(mount: Path, lock: str, count: int) -> None:
    wait_until(lambda: (mount / ".zabfs/locks" / lock).read_text().count("waiter ") == count)


def records_in(queue: Path) -> int:
    return int(os.getxattr(queue, "zabfs.records"))


def as_nobody(mount: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Runs a bash script in the mount as an unprivileged user."""
    command = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "bash", "-c", script]
    return subprocess.run(command, cwd=mount, capture_output=True, text=True, timeout=TIMEOUT, check=False)
