"""Fixtures for the tests beside this file, which `tests/tests/process/coordination.rs` runs on a cluster.

The environment is that of `tests/zookeeper`, whose `support` is imported too. TEST_DIR/a and TEST_DIR/b are mounts, and
PID_A, PID_B and PID_SERVERS their processes and the first metadata servers'. FULL is set for the sizes of a soak.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

os.environ["PATH"] = f"{Path(os.environ['ZABFS_BIN']).parent}:{os.environ['PATH']}"


@pytest.fixture
def a() -> Path:
    return Path(os.environ["TEST_DIR"]) / "a"


@pytest.fixture
def b() -> Path:
    return Path(os.environ["TEST_DIR"]) / "b"


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts a bash script in a local directory. Its process group is killed when the test ends."""
    started: list[subprocess.Popen[str]] = []

    def start(script: str, **variables: str) -> subprocess.Popen[str]:
        pipe, environment = subprocess.PIPE, os.environ | variables
        command = ["bash", "-c", script]
        started.append(
            subprocess.Popen(command, cwd=tmp_path, env=environment, stdin=pipe, stdout=pipe, text=True, process_group=0)
        )
        return started[-1]

    yield start
    for process in started:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
