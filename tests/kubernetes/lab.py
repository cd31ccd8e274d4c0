"""A real Kubernetes from `scripts/kubernetes-lab`, with the shipped image. TEST_DIR is the test's directory."""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

ROOT, HERE = Path(__file__).resolve().parents[2], Path(os.environ["TEST_DIR"])
LAB, NODES = HERE / "lab", ["node1", "node2", "node3"]
IMAGE = "busybox:stable"
TIMEOUT = 400
T = TypeVar("T")
# Each round writes, replaces, syncs and compares. The pod fails at the first error.
WRITER = """
    head -c 300000 /dev/urandom > /dev/shm/seed; cd /data; n=0
    while :; do
        n=$((n + 1))
        { echo $n; cat /dev/shm/seed; } > new; mv new file-$((n % 5)); cat .zabfs/sync > /dev/null
        { echo $n; cat /dev/shm/seed; } | cmp - file-$((n % 5))
        echo $n; usleep 200000
    done"""


def lab(verb: str, *arguments: str | Path, stdin: str = "") -> str:
    command = [ROOT / "scripts/kubernetes-lab", verb, LAB, *arguments]
    done = subprocess.run(command, cwd=ROOT, input=stdin, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def shell(script: str, host: str = "control") -> str:
    return lab("on", host, "bash", "-euo", "pipefail", "-c", script)


def kubectl(*arguments: str, stdin: str = "") -> str:
    return lab("on", "control", "kubectl", *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", "-o", "json", *arguments))


def apply(*objects: dict[str, Any]) -> None:
    kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def helm(verb: str, *flags: str) -> None:
    lab("on", "control", "helm", verb, "zabfs", "contrib/helm/zabfs", "-n", "zabfs", "--timeout=10m", *flags)


def delete(*arguments: str) -> None:
    kubectl("delete", "--timeout=400s", *arguments)


def zabfs(*arguments: str, node: str = "") -> str:
    """Runs it in the first server's pod, or in the one on this node."""
    server = "zabfs-server-0"
    if node:
        server = get(*part("server"), f"--field-selector=spec.nodeName={node}")["items"][0]["metadata"]["name"]
    return kubectl("-n", "zabfs", "exec", server, "-c", "data", "--", "zabfs", *arguments)


def inside(pod: str, script: str) -> str:
    return kubectl("exec", pod, "--", "sh", "-ec", script)


def warnings() -> str:
    return kubectl("get", "events", "-A", "--field-selector=type=Warning", "--sort-by=lastTimestamp")[-5000:]


def until(condition: Callable[[], T], seconds: float = TIMEOUT) -> T:
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, kubectl("get", "pods,pvc,pv", "-A") + warnings()
        time.sleep(1)
    return result


def events(name: str, reason: str) -> str:
    found = get("events", "-A", f"--field-selector=involvedObject.name={name},reason={reason}")["items"]
    return "\n".join(event["message"] for event in found)


def part(component: str) -> list[str]:
    """The arguments that select the pods of a component."""
    return ["-n", "zabfs", "pods", "-l", f"app.kubernetes.io/component={component}"]


def uids(component: str) -> set[str]:
    return {one["metadata"]["uid"] for one in get(*part(component))["items"]}


def writer_goes_on() -> None:
    """Waits for another round of the pod `writer`, which runs WRITER."""

    def rounds() -> str:
        assert get("pod", "writer")["status"]["phase"] == "Running", kubectl("logs", "--tail=5", "writer")
        return kubectl("logs", "--tail=1", "writer")

    before = rounds()
    until(lambda: rounds() != before)


def is_ready(pod: dict[str, Any]) -> bool:
    is_up = any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", []))
    return is_up and "deletionTimestamp" not in pod["metadata"]


def settle() -> None:
    """Waits until the release's pods are ready."""
    for component, count in (("server", 3), ("node", 3), ("mounter", 3), ("controller", 2), ("updater", 1)):
        wait_for_pods(count, *part(component))


def wait_for_pods(count: int, *selection: str) -> list[dict[str, Any]]:
    def all_ready() -> list[dict[str, Any]]:
        pods = get(*selection)["items"]
        return pods if len(pods) == count and all(map(is_ready, pods)) else []

    return until(all_ready)


def claim(name: str, size: str = "1Gi", **spec: Any) -> dict[str, Any]:
    usual = {"storageClassName": "zabfs", "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": size}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": usual | spec}


def storage_class(name: str, **fields: Any) -> dict[str, Any]:
    usual = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "csi.zabfs"}
    return usual | {"metadata": {"name": name}} | fields


def persistent_volume(name: str, **spec: Any) -> dict[str, Any]:
    usual = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteMany"]}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": usual | spec}


def pod(name: str, claimed: str, node: str = "", script: str = "exec sleep 1000000", **mount: Any) -> dict[str, Any]:
    """A pod without root, with the claim at /data."""
    container = {"name": "main", "image": IMAGE, "command": ["sh", "-ec", script]}
    spec = {
        "containers": [container | {"volumeMounts": [{"name": "data", "mountPath": "/data"} | mount]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claimed}}],
        "securityContext": {"runAsUser": 1000, "fsGroup": 1000, "fsGroupChangePolicy": "OnRootMismatch"},
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def start(*objects: dict[str, Any]) -> None:
    """Creates the objects, and waits for the pods among them."""
    apply(*objects)
    names = [one["metadata"]["name"] for one in objects if one["kind"] == "Pod"]

    def has_started(name: str) -> bool:
        found = get("pod", name)
        assert found["status"]["phase"] != "Failed", kubectl("logs", name)
        return is_ready(found)

    until(lambda: all(map(has_started, names)))


def manual_commands(page: str = "use/KUBERNETES.md", heading: str = "") -> list[str]:
    text = (ROOT / "docs" / page).read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```bash\n(.*?)```", text, re.DOTALL)


def follow(heading: str) -> None:
    """Runs a section of the page about the chart's servers, in a directory that takes the files it saves."""
    (LAB / "work").mkdir(exist_ok=True)
    for commands in manual_commands("operate/CHART.md", heading):
        shell(f"set +o pipefail; cd {LAB}/work; ln -sfn {ROOT}/contrib contrib\n{commands}")


def load_image(tag: str = "", binaries: dict[str, str] | None = None) -> None:
    environment = os.environ | {"ZABFS_IMAGE_TAG": tag} | (binaries or {})
    subprocess.run([ROOT / "scripts/image", HERE / "image.tar"], check=True, capture_output=True, env=environment)
    lab("load", HERE / "image.tar")


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[None]:
    """With KEEP_LAB, the tests use a lab that runs, and leave it."""
    try:
        if not LAB.exists():
            bring_up()
        yield
    finally:
        if not os.environ.get("KEEP_LAB"):
            lab("down")


def bring_up() -> None:
    """Starts the nodes, with the images and a local disk each."""
    lab("up", str(len(NODES)))
    lab("image", IMAGE, LAB / "busybox")
    load_image()
    local = storage_class("local", provisioner="kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer")
    local["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}
    apply(local)
    for node in NODES:
        add_disk(node, "disk")


def add_disk(node: str, name: str) -> None:
    shell(f"mkdir /var/lib/{name}", node)
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    place = {"local": {"path": f"/var/lib/{name}"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}}}
    apply(persistent_volume(f"{name}-{node}", storageClassName="local", accessModes=["ReadWriteOnce"], **place))
