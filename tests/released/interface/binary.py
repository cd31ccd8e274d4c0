"""A binary under description, and the processes that it starts."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


class Binary:
    """A zabfs binary and the cluster that it talks to."""

    def __init__(self, path: str, cluster: str) -> None:
        self.path = path
        self.environment = {**os.environ, "ZABFS_DIR": cluster}

    def attempt(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        command = [self.path, *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)

    def run(self, *arguments: str) -> str:
        result = self.attempt(*arguments)
        if result.returncode != 0:
            sys.exit(f"zabfs {' '.join(arguments)} exited with {result.returncode}: {result.stdout}{result.stderr}")
        return result.stdout

    @contextmanager
    def mounted(self, scratch: Path, options: str) -> Iterator[Path]:
        mountpoint = scratch / "mnt"
        mountpoint.mkdir(exist_ok=True)
        self.run("mount", str(mountpoint), "-o", options, "--log-file", str(scratch / "mount.log"))
        try:
            yield mountpoint
        finally:
            self.run("umount", str(mountpoint))


def eventually(what: str, observe: Callable[[], Any], holds: Callable[[Any], object]) -> Any:
    deadline = time.monotonic() + 90
    while not holds(seen := observe()):
        if time.monotonic() > deadline:
            sys.exit(f"{what} did not appear: {seen}")
        time.sleep(0.1)
    return seen


@contextmanager
def running(zabfs: Binary, *command: str) -> Iterator["subprocess.Popen[str]"]:
    with subprocess.Popen(command, env=zabfs.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
