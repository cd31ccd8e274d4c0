"""Upgrades of the chart under a writing pod, from the last release on. The tests build on each other, as in `test_lab.py`."""

import os
import time
from pathlib import Path

import pytest
from lab import (
    NODES,
    WRITER,
    apply,
    claim,
    cluster,
    delete,
    events,
    get,
    helm,
    inside,
    kubectl,
    load_image,
    part,
    pod,
    settle,
    shell,
    start,
    uids,
    until,
    writer_goes_on,
    zabfs,
)

__all__ = ["cluster"]
RELEASED = Path(os.environ["RELEASED_DRIVER"])
GRACE = "node.mounterGraceSeconds=30"


def images():
    pods = [one for component in ("server", "node", "mounter", "controller") for one in get(*part(component))["items"]]
    return {one["spec"]["containers"][0]["image"] for one in pods if "deletionTimestamp" not in one["metadata"]}


def retired():
    return sorted(one["spec"]["nodeName"] for one in get(*part("retired-mounter"))["items"])


def apply_rendered(settings):
    shell(f"helm template zabfs contrib/helm/zabfs -n zabfs --set '{settings}' | kubectl apply -f -")


def test_an_upgrade_from_the_release_ends_no_mount():
    load_image("released", {"ZABFS_BIN": str(RELEASED / "zabfs"), "ZABFS_CSI_BIN": str(RELEASED / "zabfs-csi")})
    flags = f"-n zabfs --create-namespace --wait --wait-for-jobs --timeout 10m --set {GRACE}"
    shell(f"helm install zabfs {RELEASED}/chart {flags},image.tag=released")
    start(claim("written", accessModes=["ReadWriteOnce"]), pod("writer", "written", "node2", WRITER))
    began = time.monotonic()
    helm("upgrade", "--reuse-values", "--wait", "--set", "image.tag=")
    assert len(images()) == 1 and "released" not in images().pop()
    zabfs("upgrade", "finish")
    until(lambda: retired() == ["node2"])
    apply(pod("rival", "written", "node1"))
    assert "node node2" in until(lambda: events("rival", "FailedMount"))
    delete("pod", "rival")
    while time.monotonic() < began + 300:
        writer_goes_on()


def test_helm_upgrades_beside_busy_pods():
    spinners = [pod(f"busy-{node}", "shared", node, "while :; do :; done") for node in NODES]
    for spinner in spinners:
        spinner["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "800m"}}
    start(claim("shared"), *spinners)
    load_image("second")
    helm("upgrade", "--reuse-values", "--wait", "--set", "image.tag=second")
    assert images() == {"localhost/zabfs:second"} and retired() == sorted([*NODES, "node2"])
    writer_goes_on()
    for spinner in spinners:
        inside(spinner["metadata"]["name"], "echo x > /data/$HOSTNAME")
    delete("pod", *(spinner["metadata"]["name"] for spinner in spinners))
    until(lambda: retired() == ["node2"])


def test_an_upgrade_stops_no_second_server():
    node = get("-n", "zabfs", "pod", "zabfs-server-0")["spec"]["nodeName"]
    shell("mkdir /var/lib/disk/data-9", node)
    delete("-n", "zabfs", "pod", "zabfs-server-0")
    until(lambda: "state-zabfs-server-8" in str(get(*part("server"))))
    others = {one["metadata"]["uid"] for one in get(*part("server"))["items"][1:]}
    helm("upgrade", "--reuse-values", "--set", "servers.metadataFlags={--max-leses=1}")
    until(lambda: "--max-leses" in str(get(*part("server"))["items"][0]["spec"]))
    status = kubectl("-n", "zabfs", "exec", "zabfs-server-1", "-c", "data", "--", "zabfs", "status")
    assert "kubectl describe" in status and f"host {node}" in status and "0.0.0.0" not in status and "zabfs disk" not in status
    shell("rmdir /var/lib/disk/data-9", node)
    until(lambda: "unexpected argument" in str(get(*part("server"))))
    writer_goes_on()
    assert others <= uids("server")
    helm("upgrade", "--reuse-values", "--wait", "--set-json", "servers.metadataFlags=[]")
    settle()
    assert "errors: 0" in zabfs("doctor")


def test_a_mounter_that_is_not_ready_is_kept():
    start(pod("quiet", "shared", "node2"))
    shell("kill -STOP $(pgrep -x kubelet)", "node2")
    until(lambda: get("-n", "zabfs", "daemonset", "zabfs-mounter")["status"]["numberReady"] == 2)
    with pytest.raises(AssertionError, match="mounter on node node2 is not ready"):
        helm("upgrade", "--reuse-values", "--set", "image.tag=")
    kubectl("-n", "zabfs", "rollout", "restart", "daemonset/zabfs-mounter")
    until(lambda: retired().count("node2") == 2)
    shell("kill -CONT $(pgrep -x kubelet)", "node2")
    settle()
    assert not any("deletionTimestamp" in one["metadata"] for one in get(*part("retired-mounter"))["items"] if one["spec"]["nodeName"] == "node2")
    writer_goes_on()
    inside("quiet", "echo x > /data/quiet")
    delete("pod", "quiet")


def test_rendered_manifests_install_and_upgrade():
    delete("pod", "writer")
    until(lambda: not retired())
    shell("helm uninstall zabfs -n zabfs --wait --timeout 10m")
    until(lambda: not get("pods", "-n", "zabfs")["items"])
    apply_rendered(GRACE)
    settle()
    start(pod("writer", "written", "node1", WRITER))
    apply_rendered(f"{GRACE},image.tag=second")
    kubectl("-n", "zabfs", "rollout", "status", "deployment/zabfs-updater")
    settle()
    assert images() == {"localhost/zabfs:second"} and retired() == ["node1"]
    writer_goes_on()
    with pytest.raises(AssertionError, match="cannot be changed from"):
        apply_rendered(f"{GRACE},image.tag=second,servers.replicas=1")
    assert get("-n", "zabfs", "statefulset", "zabfs-server")["spec"]["replicas"] == 3
    writer_goes_on()
    with pytest.raises(AssertionError, match="disruption budget"):
        kubectl("drain", "node1", "--pod-selector=app.kubernetes.io/component=retired-mounter", "--grace-period=1", "--timeout=8s")
    writer_goes_on()
    kubectl("drain", "node1", "--force", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=400s")
    assert not retired()
