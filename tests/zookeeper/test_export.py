"""`zabfs zookeeper export` of a directory that is in use, on a cluster without an export."""

import json
import os
import random

from support import error_of, failure, run, zabfs


def status():
    return json.loads(zabfs("zookeeper", "status", "--json"))


def test_an_existing_directory_is_checked_and_adopted(mount):
    top, chunked = mount / "zk", random.Random(1).randbytes(700_000)
    (top / "app/many").mkdir(parents=True)
    for number in range(300):
        os.mknod(top / f"app/many/{number}", 0o644)
    files = {"app/.znode": b"of app", "app/small": b"small", "app/chunked": chunked, "huge": chunked * 2}
    for name, contents in files.items():
        (top / name).write_bytes(contents)
    with open(top / "sparse", "wb") as sparse:
        sparse.write(chunked[:100_000])
        sparse.truncate(200_000)
    (top / "link").symlink_to("app")
    assert "zabfs zookeeper export" in failure("znode", "ls")
    assert "root cannot be exported" in failure("zookeeper", "export", "/")
    assert "not a directory" in failure("zookeeper", "export", "/zk/huge")
    assert "without the mount point" in failure("zookeeper", "export", str(top))

    os.link(top / "app/small", mount / "second-name")
    obstacles = [top / name for name in ("zookeeper", "app/new\nline", "app/many/.znode")]
    for obstacle in obstacles:
        obstacle.mkdir()
    message = failure("zookeeper", "export")
    for listed in ("/zk/app/small: it has 2 hard links", "/zk/zookeeper:", "/zk/app/new\\nline:", "many/.znode:"):
        assert listed in message
    assert status() == {"directory": None, "served": False}
    (mount / "second-name").unlink()
    for number, obstacle in enumerate(obstacles):
        obstacle.rename(mount / f"obstacle-{number}")

    with open(top / "app/chunked", "r+b", buffering=0) as kept_open:
        assert "Moved 2 files" in zabfs("zookeeper", "export")
        assert status() == {"directory": "/zk", "served": True}
        assert run("znode", "get", "/app/chunked").stdout == chunked
        kept_open.write(b"later")
        assert run("znode", "get", "/app/chunked").stdout == b"later" + chunked[5:]
    assert run("znode", "get", "/sparse").stdout == chunked[:100_000] + bytes(100_000)
    assert [zabfs("znode", "get", path) for path in ("/app", "/app/small", "/link")] == ["of app", "small", "app"]
    assert "too large" in failure("znode", "get", "/huge")
    assert (top / "huge").read_bytes() == chunked * 2
    assert error_of(os.link, top / "app/small", top / "again") == "EPERM"

    before = str(json.loads(zabfs("znode", "create", "/marker", "--json"))["stat"]["czxid"])
    (top / "app/many/299").write_bytes(b"adopted")
    assert zabfs("znode", "watch", "-R", "--from", before, "-n", "1").endswith(" changed /app/many/299\n")

    assert "exported already" in zabfs("zookeeper", "export", "/zk/")
    assert "/zk is exported already" in failure("zookeeper", "export", "/other")
    assert not (mount / "other").exists()
