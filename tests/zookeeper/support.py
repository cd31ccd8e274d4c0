"""Sessions, commands and waits for the tests beside this file."""

import contextlib
import errno
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from kazoo.client import KazooClient

TIMEOUT = 90


@contextlib.contextmanager
def session(hosts: str = "", digest: str = "") -> Iterator[KazooClient]:
    retry = {"max_tries": -1, "delay": 0.05, "max_delay": 0.2}
    client = KazooClient(
        hosts or os.environ["ZK_HOSTS"],
        timeout=40,
        connection_retry=retry,
        command_retry=retry,
        auth_data=[("digest", digest)] if digest else None,
    )
    client.start(TIMEOUT)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def run(*arguments: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [os.environ["ZABFS_BIN"], *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT, check=False)


def zabfs(*arguments: str | Path, stdin: bytes = b"") -> str:
    """The output of a command that must succeed."""
    result = run(*arguments, stdin=stdin)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout.decode()


def failure(*arguments: str | Path, stdin: bytes = b"") -> str:
    """The error messages of a command that must fail."""
    result = run(*arguments, stdin=stdin)
    assert result.returncode == 1, (result.stdout + result.stderr).decode()
    return result.stderr.decode()


@contextlib.contextmanager
def background(*arguments: str | Path) -> Iterator[Callable[[], str]]:
    """Runs a command until the block ends, where SIGTERM must end it cleanly. Yields a reader of its next line."""
    with subprocess.Popen([os.environ["ZABFS_BIN"], *arguments], stdout=subprocess.PIPE, text=True) as process:
        lines = process.stdout
        assert lines
        try:
            yield lambda: next(lines).rstrip("\n")
        finally:
            process.terminate()
            status = process.wait(TIMEOUT)
        assert status == 0


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def error_of(call: Callable[..., object], *arguments: object) -> str:
    """The name of the call's errno, or "ok"."""
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    return "ok"
