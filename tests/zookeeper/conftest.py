"""Fixtures for the tests beside this file, which `tests/tests/process/zookeeper.rs` runs on a cluster.

ZABFS_BIN is the program, ZABFS_DIR the cluster's directory and ZK_HOSTS its connection string. TEST_DIR is a scratch
directory; TEST_DIR/mnt is a mount, if the test has one.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from support import session


@pytest.fixture
def mount() -> Path:
    return Path(os.environ["TEST_DIR"]) / "mnt"


@pytest.fixture
def top(request: pytest.FixtureRequest) -> str:
    """A path that no other test uses."""
    return f"/{request.node.name}"


@pytest.fixture
def directory(mount: Path, top: str) -> Path:
    """The new directory that is the znode `top`."""
    path = mount / f"zk{top}"
    path.mkdir()
    return path


@pytest.fixture
def zk() -> Iterator[KazooClient]:
    with session() as client:
        yield client
