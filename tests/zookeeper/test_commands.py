"""`zabfs znode` and `zabfs dev --zookeeper-port`."""

import json
import os

from kazoo.security import make_acl
from support import background, failure, run, session, wait_until, zabfs


def znode(*arguments, stdin=b""):
    return zabfs("znode", *arguments, stdin=stdin)


def test_data_is_set_and_read_byte_for_byte(zk, top):
    assert znode("create", top) == f"{top}\n"
    zk.sync("/")
    assert zk.get(top)[0] is None
    assert json.loads(znode("get", top, "--json"))["data"] is None
    binary = bytes(range(256)) * 4096
    znode("set", top, "--version", "0", stdin=binary)
    assert run("znode", "get", top).stdout == binary
    assert json.loads(znode("get", top, "--json"))["data_hex"] == binary.hex()
    assert "larger than" in failure("znode", "set", top, stdin=binary + b"!")
    assert f"{top}: the znode has another version" in failure("znode", "set", top, "x", "-v", "0")
    assert json.loads(znode("set", top, "text", "--json"))["stat"]["version"] == 2
    assert znode("get", f"{top}/") == "text"
    assert "dataVersion = 2\n" in znode("stat", top)
    assert f"{top}: the znode exists already" in failure("znode", "create", top)
    assert f"{top}/none: the znode or its parent does not exist" in failure("znode", "get", f"{top}/none")


def test_trees_are_listed_and_removed(zk, top):
    assert znode("create", "-p", "-s", f"{top}/a/n-") == f"{top}/a/n-0000000000\n"
    assert znode("create", "-s", f"{top}/a/") == f"{top}/a/0000000001\n"
    znode("create", f"{top}/a\u202e", "12345")
    assert znode("ls", top) == "a\na\\xe2\\x80\\xae\n"
    assert json.loads(znode("ls", top, "--json")) == ["a", "a\u202e"]
    assert znode("ls", "-R", top).splitlines()[:3] == [f"{top}/a", f"{top}/a/0000000001", f"{top}/a/n-0000000000"]
    assert znode("ls", "-l", top).splitlines()[2].split()[:3] == ["0", "0", "5"]
    zk.sync("/")
    for pending in [zk.create_async(f"{top}/a/{number}") for number in range(600)]:
        pending.get()
    assert "has children" in failure("znode", "rm", top)
    assert "another version" in failure("znode", "rm", "-r", top, "--version", "5")
    assert "cannot be deleted" in failure("znode", "rm", "-r", "/")
    assert len(znode("ls", "-R", top).splitlines()) == 604
    znode("rm", "-r", top)
    assert top[1:] not in znode("ls").splitlines()


def test_acls_bind_clients_and_not_the_commands(zk, top):
    znode("create", top, "--acl", "world:anyone:r")
    zk.sync("/")
    assert zk.get_acls(top)[0] == [make_acl("world", "anyone", read=True)]
    znode("set-acl", top, "ip:10.0.0.0/8:rw,x509:CN=a,O=b:a", "--version", "0")
    znode("set", top, "allowed")
    assert json.loads(znode("stat", top, "--json"))["acl"][1] == {"scheme": "x509", "id": "CN=a,O=b", "rights": "a"}
    assert "another version" in failure("znode", "set-acl", top, "world:anyone:r", "--version", "0")


def test_a_read_only_certificate_changes_nothing(top):
    reader = ("--identity", f"{os.environ['ZABFS_DIR']}/reader/tls")
    znode("create", top, "kept")
    for change in (("set", top, "x"), ("rm", top), ("create", f"{top}/child")):
        assert "read-only" in failure("znode", *change, *reader).lower()
    assert znode("get", top, *reader) == "kept"
    assert znode("ls", top, *reader) == ""


def test_lifetimes_end(zk, top, mount):
    znode("create", "--container", top)
    assert (mount / f"zk{top}").is_dir()
    with background("znode", "create", "--ephemeral", f"{top}/e") as next_line:
        assert next_line() == f"{top}/e"
        zk.sync("/")
        assert zk.exists(f"{top}/e").ephemeralOwner != 0
    wait_until(lambda: not (mount / f"zk{top}/e").exists())
    znode("create", "--ttl", "100ms", f"{top}-ttl")
    wait_until(lambda: not (mount / f"zk{top}-ttl").exists())


def test_a_watch_follows_and_replays_the_log(zk, top, directory):
    start = str(json.loads(znode("stat", top, "--json"))["stat"]["czxid"])
    with background("znode", "watch", "-R", top, "--from", start) as next_line:
        zk.create(f"{top}/a")
        lines = [next_line()]
        zk.create(f"{top}-sibling")
        zk.set(f"{top}/a", b"1")
        lines.append(next_line())
        (directory / "a").unlink()
        lines.append(next_line())
    assert [line.split()[1:] for line in lines] == [[kind, f"{top}/a"] for kind in ("created", "changed", "deleted")]
    replayed = map(json.loads, znode("watch", top, "--from", start, "--count", "2", "--json").splitlines())
    assert ["{revision} {event} {path}".format(**event) for event in replayed] == [lines[0], lines[2]]


def test_a_watch_reports_what_left_the_log(zk, top):
    assert "is ahead of" in failure("znode", "watch", "--from", str(1 << 40))
    start = zk.create(top, include_data=True)[1].czxid
    path = zk.create(top + ("/" + "n" * 250) * 15, makepath=True)
    for _ in range(8):
        transaction = zk.transaction()
        for _ in range(200):
            transaction.set_data(path, b"")
        transaction.commit()
    assert znode("watch", top, "--from", str(start), "--count", "1") == f"{start} gap {top}\n"


def test_dev_serves_zookeeper_clients(tmp_path):
    (tmp_path / "mnt").mkdir()
    arguments = ("dev", "--mount", tmp_path / "mnt", "--dir", tmp_path / "state", "--zookeeper-port")
    assert "cannot listen" in failure(*arguments, os.environ["ZK_HOSTS"].rsplit(":", 1)[1])
    with background(*arguments, "3181") as next_line:
        while "is mounted" not in next_line():
            pass
        with session("127.0.0.1:3183") as client:
            client.create("/app.conf", b"dev")
        assert (tmp_path / "mnt/zk/app.conf").read_bytes() == b"dev"
