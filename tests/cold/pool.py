"""Helpers of the tests beside this file, which `tests/tests/process/cold.rs` runs in the environment of `tests/gateways`.

Data server N is on host N modulo the number of hosts. TEST_DIR/a is a strict mount, and TEST_DIR/b has cache=full.
"""

import json
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gateway import cluster, noise, shell
from support import zabfs

MIB = 1 << 20
IS_LONG = bool(os.environ["FULL"])
HERE, SERVERS = Path(os.environ["TEST_DIR"]), Path(os.environ["ZABFS_DIR"])
A, B, LOCAL = HERE / "a", HERE / "b", HERE / "local"
LOCAL.mkdir(exist_ok=True)


def show(pool: str = "data") -> dict[str, Any]:
    return json.loads(zabfs("pool", "show", pool, "--json"))["cold"]


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + (600 if IS_LONG else 240)
    while not condition():
        assert time.monotonic() < deadline, f"{zabfs('pool', 'show', 'data')}{zabfs('status')}"
        time.sleep(0.3)


def counted(condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Waits for current figures that meet a condition."""
    last: dict[str, Any] = {}

    def holds() -> object:
        last.update(show() or {"uncounted_groups": 1})
        return last["uncounted_groups"] == 0 and condition(last)

    until(holds)
    return last


def used() -> int:
    return sum(server["used"] for server in json.loads(zabfs("data", "list", "--json")) if server["up"])


def at_rest(coded: int | None = None) -> dict[str, Any]:
    """Waits until no work is left, and the stores hold only three replicas and the fragments that stripes name."""

    def rests(cold: dict[str, Any]) -> bool:
        is_done = not any(cold[key] for key in ("queued", "degraded", "misplaced", "unavailable", "lost"))
        return is_done and coded in (None, cold["coded"]) and used() == cold["raw"] + 3 * cold["replicated"]

    return counted(rests)


def configure(settings: str) -> str:
    return zabfs("pool", "set", "data", *settings.split())


def store(name: str, mebibytes: int) -> None:
    with (LOCAL / name).open("wb") as file:
        file.writelines(noise(MIB, hash(name) % 1000 * 10_000 + index) for index in range(mebibytes))
    shell(f"cp local/{name} b/; sync b/{name} b", HERE)


def remove(name: str) -> None:
    (LOCAL / name).unlink()
    (A / name).unlink()


def verify() -> None:
    """O_DIRECT bypasses the mount's block cache."""
    shell('for file in *; do dd if="../a/$file" bs=1M iflag=direct | cmp - "$file"; done', LOCAL)


def kill(*servers: int, signal: str = "KILL") -> None:
    for server in servers:
        cluster("kill", "data", str(server), signal)


def stop(*servers: int) -> None:
    """Returns when the cluster knows that they are down, and their processes have ended."""
    kill(*servers, signal="TERM")
    until(lambda: not any(f"\ndata {server} " in cluster("pids") for server in servers))
    until(lambda: not any(one["up"] for one in json.loads(zabfs("data", "list", "--json")) if one["id"] in servers))


def start(*servers: int) -> None:
    for server in servers:
        cluster("start", "data", str(server))


def wipe(*servers: int) -> None:
    for server in servers:
        shutil.rmtree(SERVERS / f"data-{server}/store")


def assert_clean() -> None:
    zabfs("recovery", "wait")
    assert "clean, " in zabfs("fsck")
