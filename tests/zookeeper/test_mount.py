"""A mount and a ZooKeeper client work on the same tree."""

import os
import queue
import random
import stat

import pytest
from kazoo.exceptions import BadArgumentsError, NoAuthError, NoNodeError
from kazoo.security import make_digest_acl
from support import TIMEOUT, error_of, session


class Events:
    """A watch callback."""

    def __init__(self):
        self.queue: queue.Queue[tuple[str, str]] = queue.Queue()

    def __call__(self, event):
        self.queue.put((event.type, event.path))

    def take(self, count=1):
        return [self.queue.get(timeout=TIMEOUT) for _ in range(count)]


def get(zk, path):
    """As `zk.get`, after the server has caught up with the mount."""
    zk.sync("/")
    return zk.get(path)


def test_a_cached_file_shows_each_set_at_once(zk, top, directory):
    assert not (directory / "conf").exists()
    zk.create(f"{top}/conf", b"first")
    with open(directory / "conf", "rb", buffering=0) as kept_open:
        for value in (b"x" * length for length in (1, 100, 7, 70_000, 0, 3)):
            assert (directory / "conf").read_bytes() != value
            zk.set(f"{top}/conf", value)
            assert (directory / "conf").stat().st_size == len(value)
            assert (directory / "conf").read_bytes() == os.pread(kept_open.fileno(), 100_000, 0) == value
    assert os.listdir(directory) == ["conf"]
    zk.delete(f"{top}/conf")
    assert os.listdir(directory) == [] and not (directory / "conf").exists()


def test_changes_through_the_mount_fire_watches(zk, top, directory):
    events, f, g = Events(), f"{top}/f", f"{top}/g"
    zk.sync("/")
    zk.exists(f, events)
    zk.get_children(top, events)
    (directory / "f").write_bytes(b"1")
    assert events.take(2) == [("CREATED", f), ("CHILD", top)]

    zk.sync("/")
    before = zk.get(f, events)[1]
    with open(directory / "f", "ab") as file:
        file.write(b"2")
    assert events.take() == [("CHANGED", f)]
    data, after = zk.get(f, events)
    assert (data, after.version) == (b"12", before.version + 1)

    (directory / "new").write_bytes(b"replaced")
    (directory / "new").rename(directory / "f")
    assert events.take() == [("CHANGED", f)]
    data, replaced = zk.get(f, events)
    assert (data, replaced.version, replaced.czxid) == (b"replaced", after.version + 1, after.czxid)

    zk.exists(g, events)
    (directory / "f").rename(directory / "g")
    assert events.take(2) == [("DELETED", f), ("CREATED", g)]
    zk.get(g, events)
    (directory / "g").unlink()
    assert events.take() == [("DELETED", g)]
    zk.exists(g, events)
    (directory / "g").mkdir()
    assert events.take() == [("CREATED", g)]


def test_a_first_child_turns_a_file_into_a_directory(zk, top, directory):
    node, events = f"{top}/node", Events()
    zk.create(node, b"data")
    before = zk.set(node, b"data 2")
    assert (directory / "node").read_bytes() == b"data 2"
    zk.create(f"{node}/child")
    assert sorted(os.listdir(directory / "node")) == [".znode", "child"]
    assert (directory / "node/.znode").read_bytes() == b"data 2"
    data, after = zk.get(node, events)
    assert (data, after.version, after.czxid, after.numChildren) == (b"data 2", 1, before.czxid, 1)
    assert zk.get_children(node) == ["child"]

    (directory / "node/.znode").write_bytes(b"from the mount")
    assert events.take() == [("CHANGED", node)]
    assert get(zk, node)[0] == b"from the mount"
    with pytest.raises(BadArgumentsError):
        zk.create(f"{node}/.znode")
    zk.delete(node, recursive=True)
    assert os.listdir(directory) == []


def test_files_up_to_a_megabyte_are_readable(zk, top, directory):
    contents = random.Random(1).randbytes(500_000)
    (directory / "large").write_bytes(contents)
    assert get(zk, f"{top}/large")[0] == contents
    (directory / "huge").write_bytes(contents * 3)
    with pytest.raises(BadArgumentsError):
        get(zk, f"{top}/huge")
    assert zk.exists(f"{top}/huge").dataLength == 1_500_000
    zk.set(f"{top}/huge", b"small")
    assert (directory / "huge").read_bytes() == b"small"


def test_the_mount_refuses_what_znodes_cannot_express(zk, top, directory, mount):
    inside, outside = directory / "f", mount / "outside"
    inside.touch()
    outside.touch()
    (directory / "full/sub").mkdir(parents=True)
    assert error_of(os.rename, inside, mount / "moved") == "EXDEV"
    assert error_of(os.rename, outside, directory / "moved") == "EXDEV"
    assert error_of(os.link, outside, directory / "link") == "EXDEV"
    assert error_of(os.rename, directory / "full", directory / "moved") == "EXDEV"
    assert error_of(os.link, inside, directory / "link") == "EPERM"
    for name in ("new\nline", "\U0001f980", os.fsdecode(b"\xff")):
        assert error_of((directory / name).touch) == "EINVAL"
        assert error_of((mount / name).touch) == "ok"
    assert error_of((mount / "zk/zookeeper").mkdir) == "EINVAL"
    zk.sync("/")
    assert sorted(zk.get_children(top)) == ["f", "full"]


def test_an_ephemeral_is_a_file_until_its_session_ends(top, directory):
    with session() as owner:
        owner.create(f"{top}/lock", b"mine", ephemeral=True)
        assert (directory / "lock").read_bytes() == b"mine"
        assert error_of(os.rename, directory / "lock", directory / "other") == "EPERM"
    assert not (directory / "lock").exists()


def test_nothing_outside_the_export_is_reachable(zk, top, directory, mount):
    (mount / "private").mkdir()
    (mount / "private/key").write_bytes(b"secret")
    (directory / "link").symlink_to("../../private")
    assert get(zk, f"{top}/link")[0] == b"../../private"
    assert zk.get_children(f"{top}/link") == []
    assert "private" not in zk.get_children("/")
    for path in ("/private/key", f"{top}/link/key"):
        with pytest.raises(NoNodeError):
            zk.get(path)
    for change in (lambda: zk.set(f"{top}/link", b"x"), lambda: zk.create(f"{top}/link/new")):
        with pytest.raises(BadArgumentsError):
            change()
    zk.delete(f"{top}/link")
    assert os.listdir(mount / "private") == ["key"]


def test_modes_and_acls_keep_each_others_secrets(zk, top, directory):
    zk.create(f"{top}/public")
    zk.create(f"{top}/bobs", acl=[make_digest_acl("bob", "password", all=True)])
    assert [stat.S_IMODE((directory / name).stat().st_mode) for name in ("public", "bobs")] == [0o644, 0o600]
    (directory / "mine").touch(0o600)
    with pytest.raises(NoAuthError):
        get(zk, f"{top}/mine")
