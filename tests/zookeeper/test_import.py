"""`zabfs zookeeper import` from Apache ZooKeeper (Debian's package)."""

import subprocess

import pytest
from kazoo.security import make_acl, make_digest_acl, make_digest_acl_credential
from support import failure, session, zabfs

SOURCE = "127.0.0.1:4181"
SUPERUSER = "super:import"
BOBS = [make_digest_acl("bob", "password", all=True)]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """The superuser's session with a new ZooKeeper server."""
    home = tmp_path_factory.mktemp("zookeeper")
    host, port = SOURCE.split(":")
    settings = f"clientPortAddress={host}\nclientPort={port}\ndataDir={home}\nadmin.enableServer=false\nforceSync=no\n"
    (home / "zoo.cfg").write_text(settings)
    digest = make_digest_acl_credential(*SUPERUSER.split(":"))
    java = ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", "/usr/share/java/zookeeper.jar"]
    java += [f"-Dzookeeper.DigestAuthenticationProvider.superDigest={digest}", "-Dzookeeper.preAllocSize=4096"]
    with subprocess.Popen([*java, "org.apache.zookeeper.server.ZooKeeperServerMain", home / "zoo.cfg"]) as server:
        try:
            with session(SOURCE, SUPERUSER) as client:
                yield client
        finally:
            server.kill()


@pytest.fixture
def as_superuser(tmp_path):
    (tmp_path / "auth").write_bytes(f"{SUPERUSER}\r\n".encode())
    return ("--auth-file", tmp_path / "auth")


def describe(client, path):
    data, stat = client.get(path)
    return data, client.get_acls(path)[0], stat


def test_an_ensemble_is_copied_and_its_sequence_numbers_continue(source, as_superuser):
    source.set("/", b"of the root")
    source.create("/kafka/queue", b"of the queue", makepath=True)
    for pending in [source.create_async("/kafka/queue/n-", b"item", sequence=True) for _ in range(600)]:
        pending.get()
    source.delete("/kafka/queue/n-0000000599")
    source.create("/kafka/large", bytes(range(250)) * 4000)
    source.create("/kafka/large/child")
    source.create("/kafka/bobs", b"secret")
    source.set("/kafka/bobs", b"secret 2")
    source.set_acls("/kafka/bobs", BOBS)
    source.create("/kafka/emptied", None)
    source.delete(source.create("/kafka/emptied/n-", sequence=True))
    source.create("/live/broker", ephemeral=True, makepath=True)

    output = zabfs("zookeeper", "import", SOURCE, *as_superuser)
    assert "Created 606 znodes, replaced 1, kept 0 equal ones and skipped 1 ephemeral" in output
    assert "Verified 607 znodes against the source, and found 0 differences" in output
    assert "Created 0 znodes, replaced 0, kept 607" in zabfs("zookeeper", "import", SOURCE, *as_superuser)
    with session(digest="bob:password") as copy:
        copy.sync("/")
        for name in ("", "/queue", "/queue/n-0000000598", "/large", "/bobs", "/emptied"):
            assert describe(copy, f"/kafka{name}") == describe(source, f"/kafka{name}")
        assert (copy.get("/")[0], copy.get_children("/live")) == (b"of the root", [])
        for prefix in ("/kafka/queue/n-", "/kafka/emptied/n-", "/live/n-"):
            assert copy.create(prefix, sequence=True) == source.create(prefix, sequence=True)


def test_what_cannot_be_copied_is_listed(source, top, as_superuser):
    source.create(f"{top}/fine", makepath=True)
    source.create(f"{top}/.znode")
    source.create(f"{top}/{'n' * 256}")
    source.create(f"{top}/closed", acl=BOBS)
    source.create(f"{top}/hidden", acl=[*BOBS, make_acl("world", "anyone", read=True)])
    message = failure("zookeeper", "import", SOURCE + top)
    for cause in ("name is reserved", "does not allow reading", "hashes are hidden", "3 znodes"):
        assert cause in message
    assert zabfs("znode", "ls", top) == f"fine\n{'n' * 256}\n"
    assert "1 znodes were not copied" in failure("zookeeper", "import", SOURCE + top, *as_superuser)
    assert zabfs("znode", "ls", top) == f"closed\nfine\nhidden\n{'n' * 256}\n"
    assert "has no znode /none" in failure("zookeeper", "import", f"{SOURCE}/none")


def test_different_znodes_are_replaced_only_on_request(source, top):
    source.create(f"{top}/conf", b"old", makepath=True)
    command, conf = ("zookeeper", "import", SOURCE + top, "--into", "/moved/here"), "/moved/here/conf"
    zabfs(*command)
    source.set(f"{top}/conf", b"new")
    assert f"{conf}: it exists with other data" in failure(*command)
    assert zabfs("znode", "get", conf) == "old"
    assert "replaced 1" in zabfs(*command, "--overwrite")
    assert zabfs("znode", "get", conf) == "new"
    zabfs("znode", "set", conf, "new", "--version", "1")
    assert f"{conf}: the versions differ" in failure(*command)
    assert "dataVersion = 2" in zabfs("znode", "stat", conf)
    assert "replaced 1" in zabfs(*command, "--overwrite")
    assert "dataVersion = 1" in zabfs("znode", "stat", conf)


def test_a_second_import_reports_and_prunes_what_the_source_has_deleted(source, top):
    for path in ("done/deep/part", "kept", "leader"):
        source.create(f"{top}/{path}", makepath=True)
    command = ("zookeeper", "import", SOURCE + top, "--overwrite")
    zabfs(*command)
    source.delete(f"{top}/done", recursive=True)
    source.delete(f"{top}/leader")
    source.create(f"{top}/leader", ephemeral=True)
    assert "2 more exist only in zabfs" in zabfs(*command[:-1])
    assert f"{top}/done: it exists only in zabfs" in failure(*command)
    assert "Deleted 4 that the source does not have" in zabfs(*command, "--prune")
    assert zabfs("znode", "ls", top) == "kept\n"
