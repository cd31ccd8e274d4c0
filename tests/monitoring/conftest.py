"""Fixtures for the tests beside this file, which `tests/tests/process/monitoring.rs` runs on a cluster.

The environment is that of `tests/zookeeper`, whose `support` is imported too. The cluster has four data servers, which are
marked out after 3 s. TEST_DIR/a and TEST_DIR/b are mounts. CLUSTER and PROMTOOL name those programs. Metrics are on TCP
port 9100 + N for metadata server N, 9200 + N for data server N, and 9300 for mount a, in a network namespace of the test's.
"""

import os
from pathlib import Path

import pytest


@pytest.fixture
def a() -> Path:
    return Path(os.environ["TEST_DIR"]) / "a"


@pytest.fixture
def b() -> Path:
    return Path(os.environ["TEST_DIR"]) / "b"
