"""`zabfs lock`, `locks`, `watch`, `txn` and `inotify`."""

import ctypes
import fcntl
import json
import os
import struct
import sys
from pathlib import Path

from helpers import is_readable, line_of, try_open, wait_for_waiters
from support import TIMEOUT, failure, run, session, zabfs

IN_MODIFY, IN_ATTRIB, IN_CLOSE_WRITE, IN_CREATE, IN_DELETE, IN_ISDIR = 0x2, 0x4, 0x8, 0x100, 0x200, 0x40000000


def test_lock_has_the_options_of_flock(a):
    with (a / ".zabfs/rwlocks/options").open() as shared:
        assert int(zabfs("lock", "-s", "options", "-c", "echo $ZABFS_TOKEN")) > int(shared.read())
        assert run("lock", "-n", "options", "--", "true").returncode == 1
        assert run("lock", "-w", "0.1", "-E", "9", "options", "true").returncode == 9
    assert run("lock", "options", "sh", "-c", "exit 42").returncode == 42
    assert run("lock", "options", "--", "no-such-program").returncode == 127
    assert (a / ".zabfs/locks/options").read_text() == "free\n"


def test_a_command_under_a_lock_may_use_huge_pages():
    ask = "import ctypes; print(ctypes.CDLL(None).prctl(42, 0, 0, 0, 0))"  # PR_GET_THP_DISABLE
    assert int(zabfs("lock", "pages", "--", sys.executable, "-c", ask)) == 0


def test_a_broken_lock_stops_the_command_and_its_descendants(a, spawn):
    holder = spawn("""exec zabfs lock stop -c '(trap "" TERM; setsid sleep 600 & echo $!); exec sleep 600'""")
    orphan = Path("/proc") / line_of(holder)
    assert try_open(a / ".zabfs/locks/stop") == "EAGAIN"
    (a / ".zabfs/locks/stop").unlink()
    with (a / ".zabfs/locks/stop").open("wb"):
        assert not (orphan / "cwd").exists()
    assert holder.wait(TIMEOUT) == 75


def test_a_terminated_command_leaves_nothing_running(a, spawn):
    holder = spawn("exec zabfs lock term -c 'sleep 600 & echo $!; wait'")
    job = Path("/proc") / line_of(holder)
    holder.terminate()
    with (a / ".zabfs/locks/term").open("wb"):
        assert not (job / "cwd").exists()
    assert holder.wait(TIMEOUT) == 143


def test_json_keeps_the_bytes_of_names(a):
    directory = bytes(a / ".zabfs/locks")
    with open(directory + b"/odd\\xff\n", "wb"), open(directory + b"/odd\xff", "wb"):
        rows = [row for row in json.loads(zabfs("locks", "--json")) if row["name"].startswith("odd")]
    assert [(row["name"], row.get("name_hex")) for row in rows] == [("odd\\xff\n", None), ("odd\ufffd", "6f6464ff")]


def test_locks_lists_every_kind(a, b, spawn):
    with (a / "listed").open("wb") as file, (a / ".zabfs/locks/listed").open("wb"):
        # Often enough for the mount to get the delegation.
        for _ in range(20):
            fcntl.flock(file, fcntl.LOCK_UN)
            fcntl.flock(file, fcntl.LOCK_SH)
        fcntl.lockf(file, fcntl.LOCK_EX, 10, 5)
        waiter = spawn(f"exec 9> {b}/.zabfs/locks/listed")
        wait_for_waiters(a, "listed", 1)
        rows = [row for row in json.loads(zabfs("locks", "--json")) if row["name"].endswith("listed")]
        assert [tuple(row[key] for key in ("kind", "name", "state", "mode", "end", "pid")) for row in rows] == [
            ("flock", "/listed", "held", "shared", None, os.getpid()),
            ("fcntl", "/listed", "held", "exclusive", 14, os.getpid()),
            ("named", "listed", "held", "exclusive", None, os.getpid()),
            ("named", "listed", "waiting", "exclusive", None, waiter.pid),
        ]
        assert " 5-14 " in zabfs("locks")


def test_a_transaction_applies_all_steps_or_none(a, b, spawn, tmp_path):
    (a / "txn").mkdir()
    (a / "txn/current").write_text("old\n")
    (a / "txn/junk").touch()
    (tmp_path / "blob").write_bytes(b"\0\xff")
    watch = spawn("exec zabfs watch /txn --json -n 4 2>&1")
    assert line_of(watch).startswith("Watching /txn")
    version = line_of(spawn(f"stat -c %.9Z {b}/txn/current"))
    assert zabfs("txn", "--version-of", "/txn/current") == f"{version}\n"
    changes = f"""write /txn/current 'new text'\r\ncopy {tmp_path}/blob /txn/tmp  # a comment
        rename /txn/tmp /txn/blob\nremove /txn/junk\nwrite /txn/more ''\n"""
    with (a / ".zabfs/locks/txn").open("rb+") as lock:
        token = int(lock.read())
        for last, status, message in [
            ("version /txn/blob none", 3, "line 6: /txn/blob exists"),
            (f"token txn {token + 1}", 3, "does not hold the lock txn"),
            ("remove /txn", 1, "Directory not empty"),
            (f"write /txn/current {'x' * 20_000}", 1, "inline limit"),
            ("delete /txn/blob", 1, "line 6: expected"),
        ]:
            result = run("txn", stdin=(changes + last).encode())
            assert result.returncode == status and message in result.stderr.decode()
            assert sorted(os.listdir(b / "txn")) == ["current", "junk"] and (b / "txn/current").read_text() == "old\n"
        script = f"\ufeffversion /txn/current {version}\ntoken txn {token}\n{changes}".encode()
        zabfs("txn", stdin=script)
        assert run("txn", stdin=script).returncode == 3
    assert {path.name: path.read_bytes() for path in (b / "txn").iterdir()} == {
        "current": b"new text\n",
        "blob": b"\0\xff",
        "more": b"\n",
    }
    events = [json.loads(line_of(watch)) for _ in range(4)]
    assert len({event["revision"] for event in events}) == 1
    assert [event["event"] for event in events] == ["deleted", "created", "created", "changed"]
    reader = Path(os.environ["ZABFS_DIR"]) / "reader/tls"
    assert "Read-only" in failure("txn", "--identity", reader, stdin=b"remove /txn/more")


def test_a_transaction_in_the_export_is_one_zxid(a):
    with session() as zk:
        zk.create("/one", b"old")
        zabfs("txn", stdin=b"write /zk/one new\nwrite /zk/two new")
        zk.sync("/")
        (data, one), two = zk.get("/one"), zk.exists("/two")
        assert (data, one.version, one.mzxid) == (b"new\n", 1, two.czxid)


def test_inotify_reports_another_mounts_changes(a, b, spawn):
    (a / "noticed").mkdir()
    libc = ctypes.CDLL(None)
    inotify = libc.inotify_init()
    mask = IN_MODIFY | IN_ATTRIB | IN_CLOSE_WRITE | IN_CREATE | IN_DELETE
    assert libc.inotify_add_watch(inotify, bytes(b / "noticed"), mask) > 0

    def events(count):
        found: list[tuple[int, str]] = []
        while len(found) < count:
            assert is_readable(inotify), found
            data = os.read(inotify, 4096)
            while data:
                _, kind, _, length = struct.unpack_from("iIII", data)
                found.append((kind, data[16 : 16 + length].rstrip(b"\0").decode()))
                data = data[16 + length :]
        return found

    assert line_of(spawn(f"exec zabfs inotify {b}/noticed 2>&1")).startswith("Passing")
    written = [(IN_MODIFY, "f"), (IN_CLOSE_WRITE, "f")]
    (a / "noticed/f").open("x").close()
    assert events(3) == [(IN_CREATE, "f"), *written]
    with (a / "noticed/f").open("a") as file:
        file.write("text")
    before = (a / "noticed/f").stat()
    assert events(2) == written
    assert (b / "noticed/f").read_text() == "text" and (a / "noticed/f").stat() == before
    (b / "noticed/local").mkdir()
    (a / "noticed/d").mkdir()
    assert events(2) == [(IN_CREATE | IN_ISDIR, "local"), (IN_CREATE | IN_ISDIR, "d")]
    (a / "noticed/d").chmod(0o700)
    assert events(1) == [(IN_ATTRIB | IN_ISDIR, "d")]
    (a / "noticed/f").unlink()
    assert events(1) == [(IN_DELETE, "f")]
    assert sorted(os.listdir(b / "noticed")) == ["d", "local"]
    assert "not on a zabfs mount" in failure("inotify", a.parent)
    os.close(inotify)
