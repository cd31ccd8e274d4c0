"""PostgreSQL with a ReadWriteOnce claim moves between nodes. It uses the machine's own PostgreSQL."""

import itertools
import re
import shutil
import subprocess
from pathlib import Path

from lab import (
    LAB,
    apply,
    claim,
    cluster,
    events,
    get,
    helm,
    inside,
    is_ready,
    kubectl,
    lab,
    pod,
    settle,
    shell,
    until,
    zabfs,
)

__all__ = ["cluster"]
MOVES = 20
FAULTS = {2: "kubelet", 6: "network", 10: "kubelet", 14: "network", 18: "kubelet"}
BIN = max(Path("/usr/lib/postgresql").glob("*/bin"))
SERVE = f"""
    export PATH={BIN}:$PATH
    [ -e /data/db ] || {{ rm -rf /data/new; initdb -U postgres /data/new; mv /data/new /data/db; }}
    exec postgres -D /data/db -k /dev/shm -c shared_buffers=16MB -c checkpoint_timeout=30"""
PSQL = f"{BIN}/psql -h /dev/shm -U postgres -qAt"


def build_image():
    root = LAB / "postgres"
    shutil.copytree(LAB / "busybox", root, symlinks=True, dirs_exist_ok=True)
    for tree in (BIN.parent, Path("/usr/share/postgresql"), Path("/usr/share/zoneinfo")):
        shutil.copytree(tree, root / tree.relative_to("/"), dirs_exist_ok=True, ignore_dangling_symlinks=True)
    programs = [BIN / name for name in ("postgres", "initdb", "psql", "pg_amcheck")]
    for library in set(re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *programs], text=True))):
        (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, root / library[1:])
    (root / "etc").mkdir(exist_ok=True)
    (root / "etc/passwd").write_text("postgres:x:1000:1000::/:/bin/sh\n")
    lab("image", "localhost/postgres:lab", root)


def deploy(node):
    spec = pod("db", "db", node, SERVE)["spec"] | {"restartPolicy": "Always"}
    probe = {"exec": {"command": [*PSQL.split(), "-cSELECT"]}, "periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": 600}
    spec["containers"][0] |= {"image": "localhost/postgres:lab", "readinessProbe": probe}
    template = {"metadata": {"labels": {"app": "db", "node": node}}, "spec": spec}
    deployment = {"selector": {"matchLabels": {"app": "db"}}, "template": template}
    apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "db"}, "spec": deployment})


def database_on(node, condition=lambda _: True):
    def found():
        pods = get("pods", "-l", f"node={node}")["items"]
        return [one["metadata"]["name"] for one in pods if "deletionTimestamp" not in one["metadata"] and condition(one)]

    return until(found)[0]


def start_client(name, node, move):
    """It runs on the node, so it goes on whatever becomes of kubelet and the network. Returns the file of acknowledged ids."""
    log, uid = LAB / f"rows-{move}", get("pod", name)["metadata"]["uid"]
    oldest = f"for pid in $(pgrep -x postgres); do if grep -qs {uid} /proc/$pid/mountinfo; then echo $pid; break; fi; done"
    psql = PSQL.replace("/dev/shm", f"/proc/{shell(oldest, node).strip()}/root/dev/shm")
    insert = "INSERT INTO rows VALUES (&, repeat(md5(random()::text), 20)) RETURNING id;"
    client = f"seq {move + 1}000000 {move + 1}999999 | sed 's/.*/{insert}/' | {psql} -v ON_ERROR_STOP=1"
    shell(f"({client}) > {log} 2> {log}.errors < /dev/null &", node)
    until(lambda: log.exists() and log.stat().st_size > 100)
    return log


def move_database(here, there, fault):
    deploy(there)
    new = database_on(there)
    refusal = until(lambda: events(new, "FailedMount"))
    assert f"node {here}" in refusal and get("pod", new)["status"]["phase"] == "Pending"
    if fault == "kubelet":
        shell("kill -STOP $(pgrep -x kubelet)", here)
        zabfs(*re.findall(r"'zabfs (session evict \d+)'", refusal)[0].split(), node=there)
    elif fault == "network":
        shell(f"ip link set {here} down")
    else:
        kubectl("delete", "replicaset", "-l", f"node={here}")
    database_on(there, is_ready)
    if fault:
        shell(f"ip link set {here} up")
        shell("kill -CONT $(pgrep -x kubelet)", here)
        settle()
    until(lambda: "zabfs" not in shell("findmnt -rn -o FSTYPE", here))
    return new


def test_every_acknowledged_row_survives_its_moves():
    build_image()
    helm("install", "--create-namespace", "--wait", "--wait-for-jobs")
    apply(claim("db", accessModes=["ReadWriteOnce"]))
    deploy("node1")
    old = database_on("node1", is_ready)
    inside(old, f"{PSQL} -c 'CREATE TABLE rows (id bigint PRIMARY KEY, filler text)'")
    logs = []
    for move, (here, there) in zip(range(MOVES), itertools.cycle(itertools.pairwise(["node1", "node2", "node3", "node1"]))):
        logs.append(start_client(old, here, move))
        old = move_database(here, there, FAULTS.get(move))

    acknowledged = {row for log in logs for row in log.read_text().split()}
    stored = set(inside(old, f"{PSQL} -c 'SELECT id FROM rows'").split())
    print(f"{len(acknowledged)} rows were acknowledged, and {len(stored)} are stored")
    assert acknowledged <= stored
    assert inside(old, f"{BIN}/pg_amcheck -h /dev/shm -U postgres --install-missing --heapallindexed --parent-check") == ""
