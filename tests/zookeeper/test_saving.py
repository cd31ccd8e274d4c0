"""Real programs save znodes through a mount."""

import queue
import subprocess

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import READ_ACL_UNSAFE, make_digest_acl
from support import TIMEOUT, session, zabfs

OWNER = [make_digest_acl("app", "secret", all=True)]
WAYS = {
    "sed": "sed -i.bak s/blue/green/ conf",
    "editor": "mv conf conf~ && cp $NEW conf && rm conf~",
    "mv": "mv $NEW conf",
    "install": "install -m 644 $NEW conf",
    "tar": "tar c -C $(dirname $NEW) conf | tar x",
    "cp": "cp -p --remove-destination $NEW conf",
}


def save(command, directory, tmp_path):
    (tmp_path / "conf").write_text("green\n")
    (tmp_path / "conf").chmod(0o644)
    subprocess.run(f"NEW={tmp_path}/conf; {command}", shell=True, cwd=directory, check=True, umask=0o022)


@pytest.mark.parametrize("way", WAYS)
def test_the_acl_stays(zk, top, directory, tmp_path, way):
    with session(digest="app:secret") as owner:
        owner.create(f"{top}/conf", b"blue\n", acl=OWNER + READ_ACL_UNSAFE)
        save(WAYS[way], directory, tmp_path)
        owner.sync(top)
        assert owner.get(f"{top}/conf")[0] == b"green\n"
        assert owner.get_acls(f"{top}/conf")[0] == OWNER + READ_ACL_UNSAFE
    with pytest.raises(NoAuthError):
        zk.set(f"{top}/conf", b"red")


@pytest.mark.parametrize("way", WAYS)
def test_a_watcher_gets_the_new_data(zk, top, directory, tmp_path, way):
    zk.create(f"{top}/conf", b"blue\n")
    seen = queue.Queue[bytes | None]()
    zk.DataWatch(f"{top}/conf", lambda data, _stat: seen.put(data))
    save(WAYS[way], directory, tmp_path)
    while seen.get(timeout=TIMEOUT) != b"green\n":
        pass
    assert zk.get(f"{top}/conf")[0] == b"green\n"


def test_a_large_znode_with_a_long_name_is_edited(zk, top, directory):
    path = f"{top}/{'n' * 1000}"
    zabfs("config", "set", "zookeeper_max_buffer", "4M")
    try:
        zk.sync(top)
        zk.create(path, b"blue\n" * 600_000)
        (alias,) = directory.iterdir()
        subprocess.run(["sed", "-i.bak", "s/blue/green/", alias], check=True)
        zk.sync(top)
        assert zk.get(path)[0] == b"green\n" * 600_000
    finally:
        zabfs("config", "set", "zookeeper_max_buffer", "1M")
