"""The chart on a real Kubernetes. The tests build on each other."""

import json
import os
import re
import time
from functools import partial

import pytest
from lab import (
    LAB,
    NODES,
    WRITER,
    add_disk,
    apply,
    claim,
    cluster,
    delete,
    events,
    follow,
    get,
    helm,
    inside,
    kubectl,
    manual_commands,
    part,
    persistent_volume,
    pod,
    settle,
    shell,
    start,
    storage_class,
    uids,
    until,
    wait_for_pods,
    warnings,
    writer_goes_on,
    zabfs,
)

__all__ = ["cluster"]

# The image has only a shell.
COPY_CERTIFICATE = 'cd /etc/zabfs/admin/tls; for f in *.pem; do while read -r line; do echo "$line"; done <$f >/tmp/$f; done'


def volume_of(name):
    return until(lambda: get("pvc", name)["spec"].get("volumeName"))


def directories(path="/volumes"):
    return {name.rstrip("/") for name in zabfs("fs", "ls", path).split()} - {".new", ".deleted"}


def web_pods():
    return wait_for_pods(2, "pods", "-l", "app=web")


def test_the_manual_leads_to_two_pods_that_elect_a_leader():
    printed = [shell(commands) for commands in manual_commands()]
    leader, pods = printed[1].split()[-1], web_pods()
    assert len({one["spec"]["nodeName"] for one in pods}) == 2
    (standby,) = {one["metadata"]["name"] for one in pods} - {leader}
    assert inside(leader, "id -u; echo hello > /data/file") + inside(standby, "cat /data/file") == "1000\nhello\n"
    delete("pod", leader)
    until(lambda: inside(standby, "cat /data/.zabfs/elections/web") == f"{standby}\n")


def test_sub_paths_read_only_and_static_volumes():
    reader = pod("reader", "shared")
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
    start(reader, pod("part", "shared", subPath="part"), pod("static", "reports"))
    inside("part", "echo x > /data/file")
    assert "Read-only" in inside("reader", "cat /data/part/file; ! touch /data/new 2>&1")
    assert inside("static", "echo y > /data/file; cat /data/.zabfs/sync > /dev/null; ls /data/.zabfs/locks") == ""
    assert inside("reader", "ls /data/.zabfs/locks") == "web\n" and zabfs("fs", "cat", "/volumes/reports/file") == "y\n"
    delete("pod", "reader", "part", "static")
    delete("pvc/reports", "pv/reports")
    assert "reports" in directories()


def test_a_full_claim_grows():
    parameters = {"snapshots": "minutely=2", "inodes": "1k", "cache": "strict", "pool": "data"}
    late = storage_class("late", volumeBindingMode="WaitForFirstConsumer", allowVolumeExpansion=True, parameters=parameters)
    apply(late, claim("small", "8Mi", storageClassName="late"))
    until(lambda: events("small", "WaitForFirstConsumer"))
    assert "volumeName" not in get("pvc", "small")["spec"]
    start(pod("filler", "small", "node1"))
    fill = "dd if=/dev/urandom of=/data/file bs=1M count=12 2>&1"
    assert "quota exceeded" in inside("filler", f"! {fill}")
    kubectl("patch", "pvc", "small", "-p", json.dumps({"spec": {"resources": {"requests": {"storage": "16Mi"}}}}))
    until(lambda: get("pvc", "small")["status"]["capacity"]["storage"] == "16Mi")
    inside("filler", fill)
    until(lambda: inside("filler", "df -k /data").split()[-5:-2] == ["16384", "12288", "4096"])

    def statistics():
        pods = json.loads(kubectl("get", "--raw", "/api/v1/nodes/node1/proxy/stats/summary"))["pods"]
        found = [use for one in pods for use in one.get("volume", []) if use.get("pvcRef", {}).get("name") == "small"]
        return [(use["capacityBytes"], use["usedBytes"], use["availableBytes"], use["inodes"]) for use in found]

    until(lambda: statistics() == [(16 << 20, 12 << 20, 4 << 20, 1000)])
    until(lambda: "minutely" in inside("filler", "ls /data/.snap || true"))
    name = volume_of("small")
    delete("pod/filler", "pvc/small")
    until(lambda: name not in directories() and not directories("/volumes/.deleted"))
    until(lambda: name not in zabfs("snapshot", "list") + zabfs("snapshot", "schedule") + zabfs("quota", "list"))


def test_the_cluster_has_the_settings_of_every_new_one():
    found = [zabfs("config", "get", name).strip() for name in ("cache", "fuseblk", "pg_autoscale")]
    assert found == ["full", "on", "on"]


def test_a_volume_from_the_trash_is_not_deleted_again():
    zabfs("config", "set", "trash", "1d")
    undone = claim("undone", storageClassName=None)
    undone["metadata"]["annotations"] = {"volume.beta.kubernetes.io/storage-class": "zabfs"}
    start(undone, pod("undone", "undone"))
    inside("undone", "echo precious > /data/file")
    name = volume_of("undone")
    delete("pod/undone", "pvc/undone")
    until(lambda: name not in directories() and not directories("/volumes/.deleted"))
    retired = re.findall(rf"/volumes/\.deleted/{name}\.\d+", zabfs("trash", "list"))[0]
    zabfs("trash", "restore", retired)
    until(lambda: "has not put it there" in events("csi.zabfs", "VolumeFailedDelete"))
    assert zabfs("fs", "cat", f"{retired}/file") == "precious\n"
    zabfs("config", "set", "trash", "off")
    zabfs("fs", "rm", "-r", retired)


def test_a_wrong_claim_gets_its_cause_and_no_volume():
    before = directories()
    wrong = {
        "clone": claim("clone", dataSource={"kind": "PersistentVolumeClaim", "name": "shared"}),
        "typo": claim("typo", storageClassName="typo"),
        "nopool": claim("nopool", storageClassName="nopool"),
    }
    apply(storage_class("typo", parameters={"cach": "full"}), storage_class("nopool", parameters={"pool": "no such"}))
    apply(*wrong.values())
    for name, cause in (("clone", "dataSource"), ("typo", "'cach' is not known"), ("nopool", "pool 'no such'")):
        assert cause in until(partial(events, name, "ProvisioningFailed"), 60)
    delete("pvc", *wrong)
    assert directories() == before and not directories("/volumes/.new")


def test_a_writer_sees_no_error_during_upgrades_and_restarts():
    start(claim("written"), pod("writer", "written", "node2", WRITER))
    before = {component: uids(component) for component in ("server", "node", "mounter")}
    helm("upgrade", "--wait", "--set", "servers.dataFlags={--store-memory=128},node.evictPods=true")
    settle()
    assert [bool(before[component] & uids(component)) for component in before] == [False, False, True]
    writer_goes_on()
    for component in ("node", "server"):
        delete(*part(component))
        settle()
        writer_goes_on()
    delete("pod/writer", "pvc/written")


def test_the_authority_is_replaced_under_a_writer():
    def authorities():
        return {get("-n", "zabfs", "secret", f"zabfs-{name}")["data"]["ca.pem"] for name in ("controller", "node")}

    start(claim("written"), pod("writer", "written", "node2", WRITER))
    before, pods = authorities(), {component: uids(component) for component in ("server", "mounter")}
    kubectl("-n", "zabfs", "exec", "zabfs-server-0", "-c", "data", "--", "sh", "-ec", COPY_CERTIFICATE)
    follow("Replacing the authority")
    assert len(authorities()) == 1 and authorities() != before
    writer_goes_on()
    assert pods == {component: uids(component) for component in pods}
    with pytest.raises(AssertionError, match="has been replaced"):
        zabfs("status", "--identity", "/tmp")
    after = authorities()
    helm("upgrade", "--reuse-values", "--wait", "--wait-for-jobs")
    assert authorities() == after
    delete("pod/writer", "pvc/written")
    start(claim("later"), pod("later", "later", "node1", "sleep 1000"))
    delete("pod/later", "pvc/later")


def test_a_stolen_authority_is_replaced_and_the_files_stay():
    start(claim("kept"), pod("before", "kept", "node1", "sleep 1000"))
    inside("before", "echo kept > /data/file; sync /data/file")
    delete("pod/before")
    kubectl("-n", "zabfs", "exec", "zabfs-server-0", "-c", "data", "--", "sh", "-ec", COPY_CERTIFICATE)
    values = "servers.authority.generation=2,servers.authority.compromised=true"
    helm("upgrade", "--reuse-values", "--set", values, "--wait", "--wait-for-jobs")
    with pytest.raises(AssertionError, match="has been replaced"):
        zabfs("status", "--identity", "/tmp")
    start(pod("after", "kept", "node2", "sleep 1000"))
    assert inside("after", "cat /data/file") == "kept\n"
    delete("pod/after", "pvc/kept")


def test_an_upgrade_that_could_not_work_changes_nothing():
    for change in ("servers.replicas=1", "servers.size=1Ti", "volumeRoot=/k", "driverName=d", "storageClass.parameters.pool=data", "fullnameOverride=a"):
        with pytest.raises(AssertionError, match="cannot be changed from"):
            helm("upgrade", "--reuse-values", "--set", change)
    delete("storageclass", "zabfs")
    helm("upgrade", "--reuse-values", "--wait", "--set", "storageClass.parameters.pool=data")


def test_a_pod_that_has_lost_its_volume_for_one_node_is_evicted():
    template = pod("sole", "sole", "node1")
    labels = template["metadata"]["labels"] = {"app": "sole"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": template["spec"] | {"restartPolicy": "Always"}}}
    apply(claim("sole", accessModes=["ReadWriteOnce"]), {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "sole"}, "spec": spec})
    kubectl("rollout", "status", "deployment/sole")
    apply(pod("rival", "sole", "node2"))
    command = re.findall(r"'zabfs (session evict \d+)'", until(lambda: events("rival", "FailedMount")))[0]
    delete("pod", "rival")
    (first,) = get("pods", "-l", "app=sole")["items"]
    zabfs(*command.split())
    until(lambda: first["metadata"]["uid"] not in str(get("pods", "-l", "app=sole")))
    kubectl("rollout", "status", "deployment/sole")
    inside("deployment/sole", "echo x > /data/file")
    delete("deployment/sole", "pvc/sole", "--cascade=foreground")


def test_a_killed_mounter_is_reported_and_replaced():
    victim = web_pods()[0]
    node = victim["spec"]["nodeName"]
    start(pod("old", "shared", node), pod("old-part", "shared", node, subPath="part"))
    shell("kill -KILL $(pgrep -f '^zabfs-csi mounter')", node)
    until(lambda: "ENOTCONN" in events("old", "VolumeMountDied"), 60)
    assert "not connected" in inside("old", "! cat /data/file 2>&1")
    start(pod("new", "shared", node))
    assert inside("new", "cat /data/file") == "hello\n"
    until(lambda: victim["metadata"]["uid"] not in [one["metadata"]["uid"] for one in web_pods()])
    delete("pod", "old", "old-part", "new")
    delete("deployment", "web", "--cascade=foreground")
    until(lambda: not any("zabfs" in shell("findmnt -rn -o FSTYPE", one) for one in NODES))


def test_a_drain_loses_nothing():
    # It writes until its last moment, and syncs nothing.
    script = "trap 'seq 100000 > /data/last; echo $n > /data/count; exit' TERM; n=0; mkdir /data/many"
    busy = pod("busy", "shared", "node3", f"{script}; while :; do n=$((n + 1)); echo $n > /data/many/$n; usleep 20000; done")
    busy["spec"]["terminationGracePeriodSeconds"] = 60
    start(busy, pod("witness", "shared", "node1"))
    until(lambda: inside("witness", "ls /data/many 2> /dev/null || true"))
    kubectl("drain", "node3", "--force", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=400s")
    # As if the node were switched off.
    shell("ip link set node3 down")
    check = "cd /data; seq 100000 | cmp - last; for n in $(seq $(($(cat count) - 1))); do [ $(cat many/$n) = $n ]; done"
    inside("witness", check)
    shell("ip link set node3 up")
    kubectl("uncordon", "node3")
    settle()


def test_the_locks_of_a_cut_off_node_pass_on():
    elect = 'exec 9<> /data/.zabfs/elections/db; echo "$HOSTNAME" >&9; exec sleep 1000000'

    def leader():
        return inside("witness", "cat /data/.zabfs/elections/db")

    start(pod("first", "shared", "node2", elect))
    until(lambda: leader() == "first\n")
    start(pod("second", "shared", "node1", elect))
    shell("ip link set node2 down")
    until(lambda: leader() == "second\n", 90)
    shell("ip link set node2 up")
    settle()
    delete("pod", "first", "second")


def test_a_volume_for_one_node_can_be_shared_on_purpose():
    start(claim("once", accessModes=["ReadWriteOnce"]), pod("holder", "once", "node1"))
    apply(pod("guest", "once", "node2"))
    assert "node node1" in until(lambda: events("guest", "FailedMount"))
    modes = {"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}}
    kubectl("patch", "pv", volume_of("once"), "-p", json.dumps(modes))
    until(lambda: get("pv", volume_of("once"))["spec"]["accessModes"][0] == "ReadWriteMany")
    delete("pod", "guest")
    start(pod("guest", "once", "node2"))
    assert inside("holder", "echo x > /data/file") + inside("guest", "cat /data/file") == "x\n"
    delete("pod/holder", "pod/guest", "pvc/once")


def test_a_pod_is_told_that_data_servers_hold_it_up():
    for node in NODES[:2]:
        shell("kill -STOP $(pgrep -f '^zabfs data-server')", node)
    start(pod("stalled", "shared", "node3", "dd if=/dev/urandom of=/data/stalled bs=1M count=4 conv=fsync & exec sleep 1000"))
    until(lambda: events("stalled", "VolumeStalled"), 100)
    for node in NODES[:2]:
        shell("kill -CONT $(pgrep -f '^zabfs data-server')", node)
    delete("pod", "stalled")
    settle()


def test_the_unsaved_work_of_a_cut_off_node_is_reported_and_rescued():
    def count():
        return int(inside("witness", "ls /data/out | wc -l"))

    script = "mkdir /data/out; n=0; while :; do n=$((n + 1)); echo $n > /data/out/$n; echo $n; usleep 10000; done"
    start(pod("job", "shared", "node2", script))
    until(lambda: len(kubectl("logs", "job").split()) > 100)
    shell("ip link set node2 down")
    committed = count()
    shell("ip link set node2 up")
    until(lambda: events("job", "VolumeNotSynced") and events("node2", "VolumeMountFailed"))
    (plugin,) = get(*part("node"), "--field-selector=spec.nodeName=node2")["items"]
    restore = "zabfs rescue restore /var/lib/zabfs-rescue/* --metadata $SERVERS --identity /etc/zabfs-csi"
    kubectl("-n", "zabfs", "exec", plugin["metadata"]["name"], "--", "sh", "-c", restore)
    assert count() > committed
    delete("pod", "job")
    settle()


def test_a_killed_controller_leaks_nothing():
    def kill_controllers():
        for node in NODES:
            for pid in shell("pgrep -f '^zabfs-csi controller' || true", node).split():
                shell(f"kill -KILL {pid} || true", node)

    def state():
        return directories(), {one["metadata"]["name"] for one in get("pv")["items"]}, zabfs("quota", "list").count("\n")

    before, names = state(), [f"many-{number}" for number in range(50)]
    apply(*(claim(name) for name in names))
    kill_controllers()
    kubectl("delete", "--wait=false", "pvc", *names[::2])
    until(lambda: all(one["spec"].get("volumeName") for one in get("pvc", *names[1::2])["items"]))
    kubectl("delete", "--wait=false", "pvc", *names[1::2])
    kill_controllers()
    until(lambda: state() == before and "many-" not in kubectl("get", "pvc"))
    until(lambda: not directories("/volumes/.new") | directories("/volumes/.deleted"))


def test_data_survives_a_reinstallation():
    start(storage_class("keep", reclaimPolicy="Retain"), claim("kept", storageClassName="keep"), pod("keeper", "kept"))
    inside("keeper", "echo precious > /data/file")
    name = volume_of("kept")
    delete("pod/keeper", "pod/witness", "pvc/kept")
    delete("pv", name)
    shell("helm uninstall zabfs -n zabfs --wait --timeout 10m")
    until(lambda: not get("pods", "-n", "zabfs")["items"])
    helm("install", "--wait", "--wait-for-jobs")
    again = persistent_volume("again", csi={"driver": "csi.zabfs", "volumeHandle": f"/volumes/{name}"})
    start(again, claim("again", storageClassName="", volumeName="again"), pod("keeper", "again"), pod("witness", "shared"))
    assert inside("keeper", "cat /data/file") + inside("witness", "cat /data/file") == "precious\nhello\n"
    delete("pod", "keeper", "witness")


def assert_files_are_whole():
    start(pod("checker", "shared"))
    assert inside("checker", "cd /data; seq 100000 | cmp - last; cat file") == "hello\n"
    delete("pod", "checker")


def server(number):
    return get("-n", "zabfs", "pod", f"zabfs-server-{number}")


def disk_of(number):
    return get("-n", "zabfs", "pvc", f"state-zabfs-server-{number}")["spec"]["volumeName"]


def test_a_server_gets_a_new_disk():
    old = disk_of(1)
    add_disk(server(1)["spec"]["nodeName"], "spare")
    follow("Replacing a disk")
    settle()
    assert disk_of(1) != old
    assert_files_are_whole()


def test_lost_secrets_are_restored_and_not_replaced():
    follow("Backups")
    shell(f"{os.environ['ZABFS_BIN']} metadata backup --verify {LAB}/work/meta.bak")
    delete("-n", "zabfs", "secret", *(f"zabfs-{name}" for name in ("authority", "servers", "controller", "node")))
    helm("upgrade", "--reuse-values")
    until(lambda: "restore the Secret zabfs-authority" in warnings())
    assert "zabfs-authority" not in kubectl("-n", "zabfs", "get", "secrets")
    follow("Lost Secrets")
    assert_files_are_whole()


def test_retained_disks_return_only_to_their_own_servers():
    disks = [disk_of(number) for number in range(3)]

    def install(order):
        shell("helm uninstall zabfs -n zabfs --wait --timeout 10m")
        delete("-n", "zabfs", "pvc", "--all")
        until(lambda: all(get("pv", disk)["status"]["phase"] != "Bound" for disk in order))
        for number, disk in enumerate(order):
            owner = {"claimRef": {"namespace": "zabfs", "name": f"state-zabfs-server-{number}", "uid": None}}
            kubectl("patch", "pv", disk, "--type=merge", "-p", json.dumps({"spec": owner}))
        helm("install")

    install(disks[1:] + disks[:1])
    until(lambda: len(get(*part("server"))["items"]) == 3)
    until(lambda: "to the claim state-zabfs-server-1" in json.dumps(server(0)["status"]))
    empty = [f"empty-{node}" for node in NODES]
    for node in NODES:
        add_disk(node, "empty")
    install(empty)
    assert "servers.allowNewCluster" in until(lambda: events("zabfs-server-0", "EmptyDisk"))
    assert not any(shell("ls /var/lib/empty", node) for node in NODES)
    helm("upgrade", "--reuse-values", "--wait", "--set", "servers.allowNewCluster=true")
    helm("upgrade", "--reuse-values", "--wait", "--set", "servers.allowNewCluster=false")
    for node in NODES:
        shell("pids=$(pgrep -f '^zabfs (meta)?data-server'); kill -STOP $pids; rm -r /var/lib/empty/*; kill -KILL $pids", node)
    logs = "for n in 0 1 2; do for role in metadata data; do kubectl -n zabfs logs zabfs-server-$n -c $role || true; done; done"
    until(lambda: shell(logs).count("delete this pod") == 6)
    delete("-n", "zabfs", "pod", "zabfs-server-1")
    until(lambda: "no other server runs" in shell("kubectl -n zabfs logs zabfs-server-1 -c check-disk || true"))
    assert not any(shell("ls /var/lib/empty", node) for node in NODES)
    install(disks)
    settle()
    assert_files_are_whole()


def test_the_last_disk_brings_everything_back():
    for number in (1, 2):
        add_disk(server(number)["spec"]["nodeName"], "third")
        kubectl("-n", "zabfs", "delete", "pvc", f"state-zabfs-server-{number}", "--wait=false")
    delete("-n", "zabfs", "pod", "zabfs-server-1", "zabfs-server-2")
    stop, restore, resume = manual_commands("operate/CHART.md", "Restoring the metadata")
    shell(stop)
    survivor = ["-n", "zabfs", "exec", "zabfs-server-0", "-c", "shell", "--"]
    kubectl(*survivor, "mv", "/tmp/meta.bak", "/tmp/away")
    assert "restored" not in shell(f"set +e\n{restore}true")
    assert "before-restore" not in kubectl(*survivor, "ls", "/var/lib/zabfs")
    kubectl(*survivor, "mv", "/tmp/away", "/tmp/meta.bak")
    for commands in (restore, restore, resume):
        shell(commands)
    assert_files_are_whole()
    start(claim("after"), pod("after", "after"))
    delete("pod/after", "pvc/after")


@pytest.mark.parametrize("mistake", ["address", "certificate"])
def test_a_wrong_cluster_gives_events_within_a_minute(mistake):
    """A second release, which uses the first one's servers as an existing cluster."""
    server = "zabfs-server-0.zabfs-server.zabfs.svc.cluster.local"
    values = {"driverName": "second.zabfs", "storageClass.name": "second", "controller.replicas": "1"}
    if mistake == "address":
        cause, secrets = ":7999", {"cluster.controllerSecret": "zabfs-controller", "cluster.nodeSecret": "zabfs-node"}
        server += cause
    else:
        cause, secrets = "cluster", {"cluster.controllerSecret": "foreign", "cluster.nodeSecret": "foreign"}
        shell(f"{os.environ['ZABFS_BIN']} init --dir {LAB}/foreign")
        kubectl("-n", "zabfs", "create", "secret", "generic", "foreign", f"--from-file={LAB}/foreign/client/tls")
    settings = ",".join(f"{key}={value}" for key, value in (values | secrets | {"cluster.servers[0]": server}).items())
    shell(f"helm install second contrib/helm/zabfs -n zabfs --wait --set '{settings}'")
    static = persistent_volume(mistake, csi={"driver": "second.zabfs", "volumeHandle": "/volumes/reports"})
    began = time.monotonic()
    apply(claim(f"new-{mistake}", storageClassName="second"), static, claim(mistake, storageClassName="", volumeName=mistake))
    apply(pod(mistake, mistake))
    for name, reason in ((f"new-{mistake}", "ProvisioningFailed"), (mistake, "FailedMount")):
        message = until(partial(events, name, reason), began + 60 - time.monotonic())
        print(message)
        assert cause in message
    assert get("pod", mistake)["status"]["phase"] == "Pending"
    delete(f"pod/{mistake}", f"pvc/{mistake}", f"pvc/new-{mistake}", f"pv/{mistake}")
    shell("helm uninstall second -n zabfs --wait")
