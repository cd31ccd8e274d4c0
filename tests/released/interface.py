"""What the scripts that describe an interface share."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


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


def shape(path: str, value: object) -> Iterator[str]:
    """Every key path in a JSON value, with the type of each value that is not null."""
    yield path
    if isinstance(value, dict):
        yield f"{path} is an object"
        for key, inner in value.items():
            yield from shape(f"{path}.{key}", inner)
    elif isinstance(value, list):
        yield f"{path} is an array"
        for inner in value:
            yield from shape(f"{path}[]", inner)
    elif value is not None:
        kind = "boolean" if isinstance(value, bool) else "string" if isinstance(value, str) else "number"
        yield f"{path} is a {kind}"
