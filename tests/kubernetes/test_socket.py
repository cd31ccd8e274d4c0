"""CSI's calls on the node plugin's socket. TEST_DIR/a is a mount of the whole cluster, and PID_SERVERS its servers."""

import contextlib
import fcntl
import itertools
import json
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from plugin import (
    MANY_WRITERS,
    MESSAGES,
    ONE_NODE,
    ONE_POD,
    SERVICES,
    Node,
    children,
    mountpoints,
)
from support import TIMEOUT, error_of, failure, run, wait_until, zabfs

HERE, SITE = Path(os.environ["TEST_DIR"]), Path(os.environ["ZABFS_DIR"])
A = HERE / "a"
SERVERS = ",".join(server["address"] for server in json.loads((SITE / "cluster.json").read_text())["metadata"])
NUMBERS = itertools.count()
Code = grpc.StatusCode


def issue(name, *flags):
    zabfs("cert", "issue", "--dir", SITE, "--role", "client", "--name", name, *flags)
    return SITE / name / "tls"


def secret(identity):
    return {file.name: file.read_text() for file in identity.iterdir()}


@pytest.fixture(scope="module")
def identity():
    (A / "volumes").mkdir()
    return issue("node", "--subtree", "/volumes")


@pytest.fixture
def node(identity):
    node = Node(HERE / f"node{next(NUMBERS)}", SERVERS, identity)
    yield node
    node.close()


@pytest.fixture
def other(identity):
    node = Node(HERE / f"node{next(NUMBERS)}", SERVERS, identity, 2)
    yield node
    node.close()


def volume(name=""):
    path = f"/volumes/{name or next(NUMBERS)}"
    (A / path[1:]).mkdir()
    return path


def refusal(call, *arguments, **fields):
    with pytest.raises(grpc.RpcError) as caught:
        call(*arguments, **fields)
    return caught.value.code(), caught.value.details()


def started(node, path, pod, **fields):
    node.stage(path, **fields)
    return node.publish(path, pod)


def with_flags(*flags):
    return MANY_WRITERS | {"mount": {"mount_flags": flags}}


def test_it_names_itself_and_refuses_other_services(node):
    empty = MESSAGES.Empty()
    assert SERVICES.IdentityStub(node.channel).GetPluginInfo(empty, wait_for_ready=True).name == "csi.zabfs"
    SERVICES.IdentityStub(node.channel).Probe(empty)
    assert node.calls.NodeGetInfo(empty).node_id == "n1"
    assert [one.rpc.value for one in node.calls.NodeGetCapabilities(empty).capabilities] == [1, 2, 4, 5]
    assert refusal(SERVICES.ControllerStub(node.channel).CreateVolume, empty)[0] == Code.UNIMPLEMENTED
    assert refusal(node.channel.unary_unary("/csi.v1.Node/NodeStageVolume"), b"\xff\xff")[0] == Code.INTERNAL


def test_every_call_can_be_repeated_at_once_and_after_a_restart(node):
    path = volume("a, ro,subtree=\"x\" $(y)\n")
    zabfs("quota", "set", path, "--bytes", "8M", "--inodes", "100")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: node.stage(path), range(8)))
        list(pool.map(lambda number: node.publish(path, f"pod{number % 2}"), range(8)))
    assert len(children(node.mounter)) == 1 and len(mountpoints(node.home)) == 3
    with (node.home / "pod0/file").open("wb") as file:
        node.plugin.kill()
        node.plugin.wait()
        file.write(bytes(1 << 20))
    node.start_plugin()
    reader = node.publish(path, "reader", readonly=True)
    assert (reader / "file").stat().st_size == (A / path[1:] / "file").stat().st_size == 1 << 20
    assert error_of((reader / "new").touch) == "EROFS" and error_of((node.home / "pod1/new").touch) == "ok"
    assert all(os.statvfs(node.home / pod).f_flag & 6 == os.ST_NOSUID | os.ST_NODEV for pod in ("pod0", "reader"))

    stats = node.stats(path, "pod1")
    usage = [(one.unit, one.total, one.used, one.available) for one in stats.usage]
    assert usage == [(1, 8 << 20, 1 << 20, 7 << 20), (2, 100, 2, 98)] and not stats.volume_condition.abnormal
    assert refusal(node.publish, path, "reader")[0] == Code.ALREADY_EXISTS
    assert refusal(node.stage, path, volume_capability=with_flags("noexec"))[0] == Code.ALREADY_EXISTS
    assert refusal(node.publish, path, "pod0", volume_capability=with_flags("ro"))[0] == Code.ALREADY_EXISTS
    assert refusal(node.unstage, path)[0] == Code.FAILED_PRECONDITION
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda pod: node.unpublish(path, pod), ["pod0", "pod1", "reader"] * 2))
        list(pool.map(lambda _: node.unstage(path), range(4)))
    assert not (mountpoints(node.home) or children(node.mounter) or os.listdir(node.dir / "volumes"))
    assert not (node.home / "pod0").exists() and sorted(os.listdir(A / path[1:])) == ["file", "new"]


def test_a_wrong_request_gets_its_code_and_cause(node, identity):
    path, invalid, precondition = volume(), Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION
    (A / "private").mkdir()
    wrong: list[tuple[dict[str, Any], Any, str]] = [
        ({"volume_id": ""}, invalid, "volume_id"),
        ({"staging_target_path": ""}, invalid, "staging_target_path"),
        ({"volume_capability": None}, invalid, "volume_capability"),
        ({"volume_capability": {"mount": {}}}, invalid, "access mode"),
        ({"volume_capability": {"block": {}, "access_mode": {"value": 1}}}, precondition, "block"),
        ({"volume_capability": MANY_WRITERS | {"mount": {"fs_type": "ext4"}}}, precondition, "ext4"),
        ({"volume_capability": with_flags("ro,subtree=/volumes")}, invalid, "not allowed"),
        ({"volume_context": {"cache": "full,suid"}}, invalid, "not a cache mode"),
        ({"volume_context": {"Path": "/"}}, invalid, "'Path' is not known"),
        ({"volume_id": "/volumes/../private"}, Code.NOT_FOUND, "absolute path"),
        ({"volume_id": "/volumes/missing"}, Code.NOT_FOUND, "No such file"),
        ({"volume_id": f"{path}/.snap/missing"}, Code.NOT_FOUND, "No such file"),
        ({"volume_id": "/private"}, Code.UNAVAILABLE, "outside the subtree /volumes"),
        ({"secrets": {"ca.pem": ""}}, invalid, "cert.pem"),
        ({"secrets": secret(identity) | {"key.pem": "x"}}, Code.UNAVAILABLE, "certificate"),
        ({"secrets": secret(identity) | {"servers": "a:b"}}, invalid, "servers"),
    ]
    for fields, code, cause in wrong:
        got, message = refusal(node.stage, path, **fields)
        assert got == code and cause in message, (fields, got, message)
    assert refusal(node.publish, volume(), "pod")[0] == precondition
    assert refusal(node.publish, "/volumes/missing", "pod", staging_target_path=node.staging(path))[0] == Code.NOT_FOUND
    assert refusal(node.publish, path, "pod", target_path="pod")[0] == invalid
    assert refusal(node.stats, path, "pod")[0] == Code.NOT_FOUND
    assert refusal(node.at, "NodeUnpublishVolume", path, "")[0] == invalid
    assert not mountpoints(node.home) and not (node.home / "pod").exists()

    (node.home / "local").mkdir()
    (node.home / "local/file").touch()
    assert "not empty" in refusal(node.unpublish, path, "local")[1] and (node.home / "local/file").exists()
    own = {"secrets": secret(issue("private", "--subtree", "/private")), "volume_context": {"path": "/private"}}
    (started(node, "any name", "static", **own) / "file").write_text("x")
    assert (A / "private/file").read_text() == "x"


def test_publishing_repairs_a_mount_that_has_died_or_ended(node):
    path = volume()
    old = started(node, path, "old")
    (old / "file").write_text("kept")
    node.kill_mounter()
    wait_until(lambda: error_of(os.statvfs, old) == "ENOTCONN")
    assert node.stats(path, "old").volume_condition.abnormal
    wait_until(lambda: "VolumeMountDied" in node.log.read_text())
    assert "mounter on node n1 does not run" in refusal(node.publish, path, "new")[1]
    node.start_mounter()
    assert (node.publish(path, "new") / "file").read_text() == "kept"

    # A clean end leaves an empty directory of the node.
    os.kill(children(node.mounter)[0], signal.SIGTERM)
    node.unpublish(path, "new")
    wait_until(lambda: not children(node.mounter))
    assert (node.publish(path, "newer") / "file").read_text() == "kept"
    node.kill_mounter()
    for pod in ("old", "newer"):
        node.unpublish(path, pod)
    node.unstage(path)
    assert not mountpoints(node.home)


def loses_work(node, pod):
    """The work may have been committed just in time."""
    (mount,) = children(node.mounter)
    for _ in range(20):
        error_of((pod / f"file-{next(NUMBERS)}").write_text, "x")
    os.kill(mount, signal.SIGSTOP)
    for line in zabfs("session", "list").splitlines():
        if str(node.dir) in line:
            run("session", "evict", line.split()[0])
    os.kill(mount, signal.SIGCONT)
    error_of((pod / ".zabfs/sync").read_text)
    return (pod / ".zabfs/errors").read_text()


def test_a_stopped_mount_is_replaced_after_its_last_pod(node):
    path = volume()
    old = started(node, path, "old", volume_context={"cache": "full"})
    node.publish(path, "job")
    wait_until(lambda: loses_work(node, old))
    assert "pods on its node are deleted" in (old / ".zabfs/errors").read_text()
    wait_until(lambda: "VolumeMountStopped" in node.log.read_text())
    assert "delete its other pods" in refusal(node.publish, path, "new")[1]
    node.unpublish(path, "job")
    assert "VolumeNotSynced" in node.log.read_text()
    node.unpublish(path, "old")
    (node.publish(path, "new") / "again").write_text("x")
    assert os.listdir(node.home / "rescue")


def test_a_volume_for_one_node_passes_on_after_its_last_pod(node, other):
    path = volume()
    old = started(node, path, "old", volume_capability=ONE_NODE)
    (node.publish(path, "neighbour") / "file").write_text("old")
    code, message = refusal(other.stage, path, volume_capability=ONE_NODE)
    assert code == Code.FAILED_PRECONDITION and "node n1" in message and not os.listdir(old / ".zabfs/locks")
    # Another volume may have the directory, and so may this one once it is for many nodes.
    started(other, "twin", "twin", volume_capability=ONE_NODE, volume_context={"path": path})
    started(other, path, "shared")
    other.unpublish(path, "shared")
    assert "node n1" in refusal(other.publish, path, "new", volume_capability=ONE_NODE)[1]
    for pod in ("old", "neighbour"):
        node.unpublish(path, pod)
    node.unstage(path)
    assert (other.publish(path, "new", volume_capability=ONE_POD) / "file").read_text() == "old"
    assert refusal(other.publish, path, "second", volume_capability=ONE_POD)[0] == Code.FAILED_PRECONDITION


@pytest.mark.parametrize("cause", ["eviction", "silence"])
def test_a_replaced_holder_changes_nothing(node, other, cause):
    path = volume()
    flags = ONE_NODE | {"mount": {"mount_flags": ["session_timeout=2", "errors=continue"]}}
    old = started(node, path, "old", volume_capability=flags)
    (mount,) = children(node.mounter)

    def is_staged():
        with contextlib.suppress(grpc.RpcError):
            return other.stage(path, volume_capability=ONE_NODE) is None

    with (old / "file").open("wb", 0) as file:
        file.write(bytes(100_000))
        if cause == "eviction":
            command = re.findall(r"'zabfs (.*)'", refusal(other.stage, path, volume_capability=ONE_NODE)[1])[0]
            zabfs(*command.split())
        else:
            os.kill(mount, signal.SIGSTOP)
        wait_until(is_staged)
        new = other.publish(path, "new")
        (new / "file").write_text("new")
        os.kill(mount, signal.SIGCONT)
        assert error_of(os.pwrite, file.fileno(), b"old", 0) != "ok"
        wait_until(lambda: "exclusive mount has lost" in (old / ".zabfs/errors").read_text())
        assert "was exclusive" in failure("resume", old)
        assert [error_of(call) for call in ((old / "more").touch, (old / "file").unlink)] == ["EROFS", "EROFS"]
        assert error_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) != "ok"
    assert os.listdir(new) == ["file"] and (new / "file").read_text() == "new"
    node.unpublish(path, "old")
    assert "node n2" in refusal(node.publish, path, "again")[1]


def test_an_exclusive_mounts_saved_work_is_not_restored_unasked(node):
    path = volume()

    def saved():
        loses_work(node, started(node, path, "old", volume_capability=ONE_NODE, volume_context={"cache": "full"}))
        node.unpublish(path, "old")
        node.unstage(path)
        return next(node.home.glob("rescue/*"), None)

    wait_until(saved)
    (work,) = node.home.glob("rescue/*")
    before = set(os.listdir(A / path.lstrip("/")))
    assert "of an exclusive mount" in zabfs("rescue", "list", "--rescue-dir", work.parent)
    assert "--no-successor" in failure("rescue", "restore", work)
    assert set(os.listdir(A / path.lstrip("/"))) == before
    assert "restored" in zabfs("rescue", "restore", "--no-successor", work)


def test_the_newest_mounter_takes_the_volumes_that_no_pod_uses(node):
    used, idle, first = volume(), volume(), node.mounter
    pod = started(node, used, "pod")
    node.stage(idle)
    node.start_mounter("b")
    second = node.mounter
    node.publish(idle, "idle")
    assert node.publish(used, "neighbour").stat().st_dev == pod.stat().st_dev
    node.start_mounter("a")
    node.stage(volume())
    assert [len(children(mounter)) for mounter in (first, second, node.mounter)] == [1, 1, 1]
    for path, pods in ((used, ("pod", "neighbour")), (idle, ("idle",))):
        for name in pods:
            node.unpublish(path, name)
        node.unstage(path)
    for mounter in (first, second):
        assert not children(mounter)
        mounter.terminate()
    assert [first.wait(TIMEOUT), second.wait(TIMEOUT)] == [0, 0] and not list(node.dir.glob("m-b.*"))


def test_a_pod_in_a_user_namespace_is_told(node):
    (node.home / "uid/volumes/csi/name").mkdir(parents=True)
    (node.home / "uid/userns").touch()
    started(node, volume(), "uid/volumes/csi/name/mount")
    wait_until(lambda: "hostUsers: false" in node.log.read_text())


def test_a_shared_handle_gives_no_pod_the_wrong_directory_or_options(node):
    first, second = volume(), volume()
    started(node, "handle", "first", volume_context={"path": first})
    assert "its own handle" in refusal(node.publish, "handle", "second", volume_context={"path": second})[1]
    assert "other options" in refusal(node.publish, "handle", "reader", volume_capability=with_flags("ro"))[1]
    node.unpublish("handle", "first")
    assert error_of((node.publish("handle", "reader", volume_capability=with_flags("ro")) / "file").touch) == "EROFS"


@pytest.mark.parametrize("cause", ["moved", "removed"])
def test_a_new_pod_does_not_get_a_directory_that_was_replaced(node, cause):
    path = volume()
    started(node, path, "old")
    directory = A / path[1:]
    if cause == "moved":
        directory.rename(f"{directory}.old")
    else:
        directory.rmdir()
    directory.mkdir()
    (directory / "file").write_text("new")
    message = refusal(node.publish, path, "new")[1]
    assert "delete its other pods" in message and "the directory that was mounted" in message
    node.unpublish(path, "old")
    assert (node.publish(path, "new") / "file").read_text() == "new"


def test_a_target_that_another_program_unmounts_is_bound_again(node):
    path = volume()
    pod = started(node, path, "pod")
    (pod / "file").write_text("x")
    # The plugin has seen the first mount when it reports about a later one.
    gone = volume()
    started(node, gone, "later")
    (A / gone[1:]).rmdir()
    wait_until(lambda: "VolumeRemoved" in node.log.read_text())
    subprocess.run(["umount", "-cil", pod], check=True)
    wait_until(lambda: "VolumeUnmounted" in node.log.read_text())
    assert (pod / "file").read_text() == "x"


def test_a_snapshot_can_be_a_volume(node):
    path = volume()
    (A / path[1:] / "file").write_text("then")
    zabfs("snapshot", "create", path, "one")
    (A / path[1:] / "file").write_text("now")
    assert (started(node, f"{path}/.snap/one", "pod") / "file").read_text() == "then"
    zabfs("snapshot", "delete", path, "one")
    wait_until(lambda: "VolumeRemoved" in node.log.read_text())


def test_the_mounter_outlasts_its_users(node):
    used, unused = volume(), volume()
    pod = started(node, used, "pod", volume_context={"cache": "full"})
    node.stage(unused)
    node.mounter.terminate()
    wait_until(lambda: len(children(node.mounter)) == 1)
    assert "terminating" in refusal(node.publish, used, "late")[1]
    wait_until(lambda: "MounterTerminating" in node.log.read_text())
    (pod / "file").write_text("last")
    node.unpublish(used, "pod")
    assert node.mounter.wait(TIMEOUT) == 0 and (A / used[1:] / "file").read_text() == "last"


def test_an_abandoned_volume_is_unstaged(node):
    path = volume()
    node.stage(path)
    os.rmdir(node.staging(path))
    wait_until(lambda: not os.listdir(node.dir / "volumes"))
    assert not children(node.mounter)


def test_volumes_have_their_own_names(node, identity):
    first, second = volume(), volume()
    mine, other = started(node, first, "mine") / ".zabfs", started(node, second, "other") / ".zabfs"
    twin = started(node, "twin", "twin", volume_context={"path": first}) / ".zabfs"

    def take(special):
        return error_of(lambda: os.close(os.open(special / "locks/db", os.O_WRONLY | os.O_NONBLOCK)))

    with (twin / "watch/.zabfs/elections@").open() as watch, (mine / "elections/db").open("r+b", 0) as held:
        token = int(held.read())
        held.write(b"me")
        assert watch.readline().split()[1:] in (["created", "/.zabfs/elections/db"], ["changed", "/.zabfs/elections/db"])
        assert [take(special) for special in (twin, other, A / ".zabfs")] == ["EAGAIN", "ok", "ok"]
        assert [(special / "elections/db").read_text() for special in (twin, other)] == ["me", ""]
        # A lock is released after its close has returned.
        wait_until(lambda: [os.listdir(special / "locks") for special in (twin, other, A / ".zabfs")] == [["db"], [], []])
        (twin / f"fenced/db/{token}/file").write_text("x")
        assert error_of(os.listdir, other / f"fenced/db/{token}") != "ok"
        (name,) = (lock["name"] for lock in json.loads(zabfs("locks", "--json")))
        assert error_of(os.stat, A / ".zabfs/locks" / name) == "EPERM"
        (twin / "locks/db").unlink()
        wait_until(lambda: take(twin) == "ok")
    (mine / "queues/jobs").write_text("one")
    assert [os.getxattr(special / "queues/jobs", "zabfs.records") for special in (twin, other)] == [b"1", b"0"]
    with (mine / "services/web/1").open("w"):
        assert [os.listdir(special / "services") for special in (twin, other)] == [["web"], []]
    (mine / "barriers/start@1").read_text()
    (mine / "locks").chmod(0o700)
    wait_until(lambda: (twin / "locks").stat().st_mode & 0o777 == 0o700)
    assert (other / "locks").stat().st_mode & 0o777 == 0o755
    wait_until(lambda: os.listdir(twin / "locks") == [])
    assert error_of(os.stat, mine / "locks" / ("x" * 232)) == "ENAMETOOLONG"


def test_a_manager_has_quotas_and_snapshots_below_its_subtree(identity):
    path, manager = volume(), ["--identity", issue("manager", "--subtree", "/volumes", "--manage")]
    zabfs("quota", "set", path, "--bytes", "1M", *manager)
    zabfs("snapshot", "create", path, "one", *manager)
    assert os.listdir(A / path[1:] / ".snap") == ["one"]
    zabfs("snapshot", "delete", path, "one", *manager)
    assert "outside the subtree" in failure("quota", "set", "/volumes", "--bytes", "1M", *manager)
    assert "only administrators" in failure("quota", "set", path, "--bytes", "2M", "--identity", identity)


@pytest.mark.parametrize("redirection", [">", "| cat >"])
def test_a_backup_leaves_a_container_on_standard_output(redirection):
    (HERE / "stdout").unlink(missing_ok=True)
    (HERE / "stdout").symlink_to("/proc/self/fd/1")
    subprocess.run(f"$ZABFS_BIN metadata backup stdout --force {redirection} meta.bak", shell=True, cwd=HERE, check=True)
    assert "is whole" in zabfs("metadata", "backup", "--verify", HERE / "meta.bak") and (HERE / "stdout").is_symlink()


def test_no_call_waits_for_servers_that_are_gone(node):
    path, servers = volume(), [int(pid) for pid in os.environ["PID_SERVERS"].split()]
    pod = started(node, path, "pod", volume_context={"cache": "full"})
    wait_until(lambda: run("recovery", "check").stdout == b"a server may stop\n")
    node.publish(path, "neighbour")
    (pod / "file").write_text("x")
    try:
        for pid in servers:
            os.kill(pid, signal.SIGSTOP)
        with subprocess.Popen([os.environ["ZABFS_BIN"], "recovery", "check"], stdout=subprocess.PIPE) as check:
            node.unpublish(path, "pod")
            assert b"no server may stop" in check.communicate()[0] and check.returncode == 1
        assert not pod.exists()
        wait_until(lambda: "VolumeUnreachable" in node.log.read_text())
        wait_until(lambda: "zabfs_csi_broken_mounts 1" in node.metrics())
    finally:
        for pid in servers:
            os.kill(pid, signal.SIGCONT)
    wait_until(lambda: "zabfs_csi_broken_mounts 0" in node.metrics())
    node.unpublish(path, "neighbour")
    node.unstage(path)
    assert (A / path[1:] / "file").read_text() == "x"
