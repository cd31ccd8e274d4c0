"""Small steps that several of the tests beside this file take."""

import contextlib
import json
import os
import pty
import select
import signal
import subprocess
import termios
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from support import TIMEOUT, zabfs

T = TypeVar("T")

REPOSITORY = Path(__file__).parents[2]
CLIENT = f"--identity={os.environ['ZABFS_DIR']}/client/tls"


def cluster(command: str, *arguments: str | Path) -> None:
    """Runs a command of scripts/cluster."""
    subprocess.run([os.environ["CLUSTER"], command, os.environ["ZABFS_DIR"], *arguments], check=True, timeout=TIMEOUT)


def pid_of(role: str, server: int | str) -> int:
    listing = subprocess.check_output([os.environ["CLUSTER"], "pids", os.environ["ZABFS_DIR"]], text=True, timeout=TIMEOUT)
    return next(int(line.split()[2]) for line in listing.splitlines() if line.split()[:2] == [role, str(server)])


def status() -> Any:
    return json.loads(zabfs("status", "--json", "--wait", str(TIMEOUT)))


def eventually(read: Callable[[], T], holds: Callable[[T], object]) -> T:
    """Reads until the value satisfies the condition, and returns it."""
    deadline = time.monotonic() + TIMEOUT
    while not holds(value := read()):
        assert time.monotonic() < deadline, f"timed out at {value}"
        time.sleep(0.1)
    return value


def http(url: str, method: str = "GET", body: bytes | None = None, **headers: str) -> tuple[int, str]:
    request = urllib.request.Request(url, body, headers, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Runs a program until the block ends, then kills its process group."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def frozen(role: str, *servers: int) -> Iterator[None]:
    """Stops servers at the same moment, with SIGSTOP, until the block ends."""
    pids = [pid_of(role, server) for server in servers]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Terminal:
    """A pseudo-terminal of 24 lines by 100 columns."""

    def __init__(self) -> None:
        self.ours, self.theirs = pty.openpty()
        termios.tcsetwinsize(self.theirs, (24, 100))

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs zabfs on it until the block ends, then closes it."""
        command = [os.environ["ZABFS_BIN"], *arguments]
        with subprocess.Popen(command, stdin=self.theirs, stdout=self.theirs, start_new_session=True) as process:
            try:
                yield process
            finally:
                process.kill()
                os.close(self.ours)
                os.close(self.theirs)

    def expect(self, text: bytes) -> None:
        """Reads until the program has written this text."""
        seen, deadline = b"", time.monotonic() + TIMEOUT
        while text not in seen:
            assert select.select([self.ours], [], [], TIMEOUT)[0] and time.monotonic() < deadline, seen[-3000:]
            seen += os.read(self.ours, 65536)


def writing(path: Path) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    """Keeps overwriting the start of a file."""
    write = 'dd if=/dev/zero of="$0" bs=64K count=4 conv=notrunc status=none'
    return running("bash", "-c", f"while {write}; do sleep 0.05; done", path)
