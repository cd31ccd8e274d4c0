"""Fixtures for the tests beside this file, which `tests/tests/process/gateways.rs` runs on a cluster.

The environment is that of `tests/zookeeper`, whose `support` is imported too. TEST_DIR/a is a strict mount, and TEST_DIR/b has
cache=full. CLUSTER names that program, and FULL is set for larger sizes. The test has a network namespace of its own.
"""

import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from gateway import Gateway, Key, s3_client

os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_DEFAULT_REGION": "us-east-1", "no_proxy": "*"}
os.environ.pop("AWS_CA_BUNDLE", None)
NUMBERS = itertools.count()


@pytest.fixture
def a() -> Path:
    return Path(os.environ["TEST_DIR"]) / "a"


@pytest.fixture
def b() -> Path:
    return Path(os.environ["TEST_DIR"]) / "b"


@pytest.fixture(params=["a", "b"], ids=["strict", "full"])
def mount(request: pytest.FixtureRequest) -> Path:
    return Path(os.environ["TEST_DIR"]) / request.param


@pytest.fixture
def start() -> Iterator[Callable[..., Gateway]]:
    """Starts gateways, which are killed when the test ends."""
    started: list[Gateway] = []

    def run(*arguments: str | Path) -> Gateway:
        started.append(Gateway(*arguments))
        return started[-1]

    yield run
    for gateway in started:
        gateway.kill()


@pytest.fixture(scope="session")
def gateway() -> Iterator[Gateway]:
    shared = Gateway("s3")
    yield shared
    shared.kill()


@pytest.fixture(scope="session")
def key() -> Key:
    return Key.create(f"tests-{os.getpid()}")


@pytest.fixture(scope="session")
def s3(gateway: Gateway, key: Key) -> Any:
    return s3_client(gateway, key)


@pytest.fixture
def bucket(s3: Any) -> str:
    name = f"bucket-{os.getpid()}-{next(NUMBERS)}"
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an authority and its certificates, under the names that QEMU and libnbd expect."""
    directory = tmp_path_factory.mktemp("certificates")
    script = """
        new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $1-key.pem -out $1-cert.pem "${@:2}"; }
        new ca -subj /CN=ca -addext keyUsage=keyCertSign
        for name in server client; do
            new $name -subj /CN=$name -CA ca-cert.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE \\
                -addext subjectAltName=IP:127.0.0.1 -addext extendedKeyUsage=${name}Auth
        done"""
    subprocess.run(["bash", "-ec", script], cwd=directory, check=True, capture_output=True)
    return directory
