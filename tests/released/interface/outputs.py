"""The keys of what commands print, and the names of settings."""

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from binary import Binary, eventually, running

SAVED_WORK = Path(__file__).resolve().parents[1] / "32d40bd1/saved-work.tar"

# In this order: later commands show what earlier ones made.
OF_SERVERS = [
    "status",
    "metadata list",
    "data list",
    "data balance --dry-run",
    "pool list",
    "pool show data",
    "scrub status",
    "bench data --size 1 --seconds 1",
    "bench metadata --seconds 1 --znodes 10 --rate 100 --rows paced_set",
]
OF_THE_NAMESPACE = [
    "config set trash 1d",
    "config get trash",
    "config list",
    "config reset cache",
    "quota set /limited --bytes 1G --inodes 1000",
    "quota get /limited",
    "quota list",
    "quota remove /limited",
    "znode create /made data",
    "znode set /made other",
    "znode set-acl /made world:anyone:cdrwa",
    "znode get /made",
    "znode stat /made",
    "znode ls /",
    "znode ls / --long",
    "znode rm /made",
    "zookeeper status",
    "token list",
    "cert list",
    "cert refusals",
    "session list",
    "upgrade status",
    "upgrade finish",
]
OF_SNAPSHOTS = [
    "snapshot create /kept two",
    "snapshot usage /kept one..two",
    "snapshot schedule /kept --keep minutely=1,hourly=1,daily=1,weekly=1,monthly=1",
    "snapshot schedule",
    "trash size",
    "events",
]
# These print one object per line.
JSON_LINES = ["snapshot diff /kept one two", "fs ls /kept", "fs stat /kept/link"]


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


def keys(zabfs: Binary, line: str, holds: Callable[[Any], object] = lambda _: True) -> Iterator[str]:
    value = eventually(line, lambda: json.loads(zabfs.run(*line.split(), "--json") or "null"), holds)
    return shape(f"zabfs {line} --json: $", value)


def events(zabfs: Binary, line: str, change: Callable[[], object]) -> Iterator[str]:
    """The keys of the first line that a watch prints."""
    with running(zabfs, zabfs.path, *line.split(), "--json", "--count", "1") as watch:
        eventually(line, lambda: (change(), watch.poll())[1], lambda status: status is not None)
        yield from shape(f"zabfs {line} --json: $", json.loads(watch.communicate()[0]))


def servers(zabfs: Binary, scratch: Path) -> Iterator[str]:
    # Some values are null until every data server has reported.
    zabfs.run("recovery", "wait")
    crush_map = str(scratch / "map")
    zabfs.run("crush", "get", "-o", crush_map)
    outputs = {"crush tree": zabfs.run("crush", "tree", "-i", crush_map, "--json")}
    outputs |= {line: zabfs.run(*line.split(), "--json") for line in OF_SERVERS}
    for line, output in outputs.items():
        yield from shape(f"zabfs {line} --json: $", json.loads(output))


def namespace(zabfs: Binary, mountpoint: Path) -> Iterator[str]:
    (mountpoint / "limited").mkdir()
    zabfs.run("token", "enable")
    zabfs.run("token", "create", "--subtree", "/limited", "--lifetime", "1d")
    for line in OF_THE_NAMESPACE:
        yield from keys(zabfs, line)
    (mountpoint / "deleted").touch()
    (mountpoint / "deleted").unlink()
    yield from keys(zabfs, "trash list", bool)
    host = re.findall(r"^host (\S+) \{", zabfs.run("crush", "get"), re.MULTILINE)[0]
    zabfs.run("maintenance", "on", host, "--force")
    yield from keys(zabfs, "maintenance list", bool)
    zabfs.run("maintenance", "off", host)
    # Its status and its cures depend on the machine.
    findings = json.loads(zabfs.attempt("doctor", "--json").stdout)
    yield from shape("zabfs doctor --json: $", [{**finding, "cure": finding["cure"] or ""} for finding in findings])
    with (mountpoint / ".zabfs/locks/named").open("wb"), (mountpoint / "locked").open("wb") as file:
        os.lockf(file.fileno(), os.F_LOCK, 10)
        yield from keys(zabfs, "locks", lambda locks: len(locks) == 2)
    yield from events(zabfs, "watch /limited", lambda: (mountpoint / "limited/file").write_text("x"))
    yield from events(zabfs, "znode watch / --recursive", lambda: (mountpoint / "zk/file").write_text("x"))
    with running(zabfs, "bash", "-c", 'while echo x >> "$0"; do sleep 0.01; done', str(mountpoint / "busy")):
        yield from keys(zabfs, "top -n 1", lambda view: view["clients"] and view["operations"] and view["files"])


def snapshots(zabfs: Binary, kept: Path) -> Iterator[str]:
    kept.mkdir()
    (kept / "old").write_bytes(bytes(4096))
    zabfs.run("snapshot", "create", "/kept", "one")
    (kept / "old").rename(kept / "image")
    (kept / "link").symlink_to("image")
    (kept / "not UTF-8 \udcff").touch()
    for line in OF_SNAPSHOTS:
        yield from keys(zabfs, line, bool)
    yield from keys(zabfs, "snapshot list", lambda snapshots: any(snapshot["period"] for snapshot in snapshots))
    for line in JSON_LINES:
        for printed in zabfs.run(*line.split(), "--json").splitlines():
            yield from shape(f"zabfs {line} --json: $", json.loads(printed))


def cold_data(zabfs: Binary, mountpoint: Path) -> Iterator[str]:
    zabfs.run("pool", "create", "cold", "--pg-num", "1")
    for setting in ("erasure=2+1", "compression=zstd", "cold_after=0", "per_domain=auto", "cold_class=none"):
        zabfs.run("pool", "set", "cold", setting)
        yield f"zabfs pool set POOL {setting}: is accepted"
    script = "mkdir -p cold; setfattr -n zabfs.pool -v cold cold; seq 100000 | dd of=cold/file bs=1M conv=fsync"
    write = ["bash", "-ec", script]
    eventually("free space", lambda: subprocess.run(write, cwd=mountpoint, capture_output=True, check=False), lambda ran: not ran.returncode)
    facts = [*keys(zabfs, "pool show cold", lambda pool: pool["cold"]["coded"] and pool["cold"]["spare_disks"])]
    facts += (fact for fact in keys(zabfs, "status") if "$.cold" in fact)
    # The keys of `held` are the servers that happen to have fragments.
    yield from (re.sub(r"\.held\.\d+", ".held.SERVER", fact) for fact in facts)


def copies(zabfs: Binary, scratch: Path) -> Iterator[str]:
    zabfs.run("snapshot", "mirror", "/cold", str(scratch / "mirror"))
    yield from keys(zabfs, "snapshot mirrors", bool)
    subprocess.run(["tar", "--extract", "--file", SAVED_WORK], cwd=scratch, check=True)
    line = f"rescue list --rescue-dir {scratch}/rescue"
    yield from (fact.replace(line, "rescue list") for fact in keys(zabfs, line, bool))


def describe(zabfs: Binary, scratch: Path) -> Iterator[str]:
    zabfs.run("data", "class", "1", "ssd")
    with zabfs.mounted(scratch, "rw") as mountpoint:
        (mountpoint / "directory").mkdir()
        (mountpoint / "directory" / "file").write_bytes(bytes(range(256)) * 400)
        yield from servers(zabfs, scratch)
    # Directly after an unmount. fsck waits for a checkpoint, and a transaction without writes triggers none.
    yield from shape("zabfs fsck --json: $", json.loads(zabfs.run("fsck", "--json")))
    with zabfs.mounted(scratch, "rw") as mountpoint:
        yield from namespace(zabfs, mountpoint)
        yield from snapshots(zabfs, mountpoint / "kept")
        yield from cold_data(zabfs, mountpoint)
    yield from copies(zabfs, scratch)
    key = dict(word.split("=", 1) for word in zabfs.run("s3", "key", "create", "described").split())
    yield from (f"zabfs s3 key create: prints {variable}" for variable in key)
    yield from (f"setting: {setting['name']}" for setting in json.loads(zabfs.run("config", "list", "--json")))
