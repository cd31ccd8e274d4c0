"""Shared locks, elections, owners and modes, fenced views, and ZooKeeper's recipes on the same locks."""

import fcntl
import mmap
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import NOBODY, as_nobody, line_of, try_open, wait_for_waiters
from kazoo.exceptions import NoAuthError
from support import TIMEOUT, error_of, session, wait_until, zabfs


def test_readers_share_a_lock_and_do_not_pass_a_writer(a, b, spawn):
    with (a / ".zabfs/rwlocks/rw").open() as first, (b / ".zabfs/rwlocks/rw").open() as second:
        assert int(first.read()) < int(second.read())
        assert (a / ".zabfs/locks/rw").read_text().count(" s shared\n") == 2
        assert try_open(b / ".zabfs/locks/rw") == "EAGAIN" and error_of(os.unlink, first.name) == "ok"
        writer = spawn(f"exec 9> {b}/.zabfs/rwlocks/rw; echo held")
        wait_for_waiters(a, "rw", 1)
        assert try_open(a / ".zabfs/rwlocks/rw", os.O_RDONLY) == "EAGAIN"
        assert error_of(os.unlink, first.name) == "ok" and line_of(writer) == "held"
        assert error_of(os.pread, second.fileno(), 20, 0) == "ESTALE"


def test_flock_runs_one_command_at_a_time(a, b, spawn):
    (a / "count").write_text("0\n")
    loop = "for _ in 1 2 3 4 5; do flock $M/.zabfs/locks/count -c 'n=$(cat $M/count); echo $((n + 1)) > $M/count'; done"
    assert [process.wait(TIMEOUT) for process in [spawn(loop, M=str(mount)) for mount in (a, b, a)]] == [0] * 3
    assert (b / "count").read_text() == "15\n"
    with (a / ".zabfs/locks/count").open("w"):
        assert [spawn(f"flock {how} {b}/.zabfs/locks/count true").wait(TIMEOUT) for how in ("-n", "-w 0.1")] == [1, 1]
    wait_until(lambda: try_open(a / ".zabfs/locks/count") == "ok")


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_a_descriptor_unlocks_and_locks_again(a, b, lock):
    there = b / ".zabfs/locks/again"
    with (a / ".zabfs/locks/again").open("rb+", buffering=0) as file:
        first = int(os.pread(file.fileno(), 20, 0))
        lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        lock(file, fcntl.LOCK_UN)
        with there.open("w"):
            assert error_of(lock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
        lock(file, fcntl.LOCK_EX)
        assert try_open(there) == "EAGAIN" and int(os.pread(file.fileno(), 20, 0)) > first
        there.unlink()
        wait_until(lambda: error_of(lock, file, fcntl.LOCK_EX) == "ESTALE")


def test_flock_shares_upgrades_and_needs_write_permission(a, b):
    with (a / ".zabfs/locks/up").open() as first, (b / ".zabfs/locks/up").open() as second:
        fcntl.flock(first, fcntl.LOCK_SH)
        fcntl.flock(second, fcntl.LOCK_SH)
        assert error_of(fcntl.flock, first, fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
        fcntl.flock(second, fcntl.LOCK_EX)
        assert error_of(fcntl.flock, first, fcntl.LOCK_SH | fcntl.LOCK_NB) == "EAGAIN"
    (a / ".zabfs/locks/up").chmod(0o644)
    assert "Permission denied" in as_nobody(a, "flock .zabfs/locks/up true").stderr
    assert as_nobody(a, "flock -s .zabfs/locks/up true").returncode == 0


def test_readers_see_the_leaders_value(a, b, spawn):
    election = b / ".zabfs/elections/chief"
    assert election.read_text() == ""
    with (a / ".zabfs/elections/chief").open("wb", buffering=0) as leader:
        leader.write(b"a:1\n")
        spawn(f"exec 9> {election}; echo b:2 >&9; read -r _")
        wait_for_waiters(a, "chief", 1)
        assert election.read_text() == zabfs("elect", "chief") == "a:1\n"
    wait_until(lambda: election.read_text() == "b:2\n")


def test_owner_and_mode_decide_who_may_lock(a, b):
    take = "exec 9> .zabfs/locks/guarded; cat .zabfs/locks/guarded"
    assert as_nobody(b, take).stdout.endswith(f" uid {NOBODY}\n")
    assert as_nobody(b, "chmod 600 .zabfs/locks/guarded").returncode == 1
    (a / ".zabfs/locks/guarded").chmod(0o600)
    wait_until(lambda: (b / ".zabfs/elections/guarded").stat().st_mode & 0o777 == 0o600)
    for script in (take, "exec 9< .zabfs/rwlocks/guarded", "exec 9> .zabfs/elections/guarded"):
        assert "Permission denied" in as_nobody(b, script).stderr
    with session() as zk, pytest.raises(NoAuthError):
        zk.create("/.zabfs/locks/guarded/x", ephemeral=True, sequence=True)
    os.chown(b / ".zabfs/locks/guarded", NOBODY, NOBODY)
    assert as_nobody(b, take).stdout.startswith("holder ") and "guarded" in os.listdir(a / ".zabfs/locks")
    (a / ".zabfs/queues").chmod(0o700)
    assert "Permission denied" in as_nobody(a, "echo x > .zabfs/queues/any").stderr
    (a / ".zabfs/queues").chmod(0o755)


def test_only_root_and_owners_break_a_lock(a, b, spawn):
    (a / ".zabfs/locks").chmod(0o777)
    assert line_of(spawn(f"exec 9> {b}/.zabfs/locks/owned; echo held; read -r _")) == "held"
    assert "not permitted" in as_nobody(a, "rm .zabfs/locks/owned").stderr
    os.chown(a / ".zabfs/locks/owned", NOBODY, NOBODY)
    assert as_nobody(a, "rm .zabfs/locks/owned && exec 9> .zabfs/locks/owned").returncode == 0
    (a / ".zabfs/locks").chmod(0o755)


def test_a_view_reads_no_stale_page_and_refuses_shared_memory(a, b):
    (b / "viewed").write_text("old")
    with (a / ".zabfs/locks/pages").open("rb+") as lock:
        view = a / f".zabfs/fenced/pages/{int(lock.read())}"
        with (view / "viewed").open("rb", buffering=0) as reader:
            assert reader.read() == b"old"
            with (a / "viewed").open("r+") as writer:
                writer.write("new")
            assert os.pread(reader.fileno(), 9, 0) == b"new"
        with (view / "app.db-shm").open("wb+") as shared:
            assert error_of(fcntl.lockf, shared, fcntl.LOCK_EX) == "ENOLCK"


def test_a_read_only_certificate_takes_only_shared_locks(a):
    (a / "flocked").touch()
    with (a.parent / "reader/flocked").open() as file:
        for _ in range(20):
            fcntl.flock(file, fcntl.LOCK_SH)
            fcntl.flock(file, fcntl.LOCK_UN)
        assert error_of(fcntl.flock, file, fcntl.LOCK_EX) == "EROFS"
    assert try_open(a.parent / "reader/.zabfs/rwlocks/read", os.O_RDONLY) == "ok"


def test_a_fenced_view_is_the_tree_until_its_token_ends(a, b, tmp_path):
    source = tmp_path / "source"
    (source / "sub").mkdir(parents=True)
    for number in range(60):
        (source / f"sub/file-{number}").write_text(str(number))
    (source / "large").write_bytes(os.urandom(300_000))
    (source / "link").symlink_to("large")
    with (a / ".zabfs/locks/view").open("rb+") as lock:
        token = int(lock.read())
        view = b / f".zabfs/fenced/view/{token}"
        assert error_of(os.stat, b / f".zabfs/fenced/view/{token + 1}") == "ESTALE"
        subprocess.run(["cp", "-a", source, view / "copy"], check=True)
        for top in (view, b, a):
            subprocess.run(["diff", "-r", source, top / "copy"], check=True)
        (view / "copy/sub/file-1").rename(view / "copy/sub/file-2")
        assert not (b / "copy/sub/file-1").exists() and (b / "copy/sub/file-2").read_text() == "1"
        assert error_of(os.rename, b / "copy/link", view / "link") == "EXDEV" and not (view / ".zabfs").exists()
        shutil.rmtree(view / "copy/sub")
        assert not (b / "copy/sub").exists()
        file = os.open(view / "copy/large", os.O_RDWR)
        with mmap.mmap(file, 4096) as mapping:
            mapping[:6] = b"mapped"
            mapping.flush()
    with (a / ".zabfs/locks/view").open("wb"):
        assert error_of(os.write, file, b"stale") == error_of(os.mkdir, view / "stale") == "ESTALE"
        assert (a / "copy/large").read_bytes().startswith(b"mapped")
    os.close(file)


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_file_locks_and_waits_in_a_view_end_with_its_token(a, b, lock):
    with (b / "held").open("wb+") as successor, (b / "busy").open("wb+") as busy, ThreadPoolExecutor() as pool:
        lock(busy, fcntl.LOCK_EX)
        with (b / ".zabfs/locks/paused").open("rb+") as token:
            view = a / f".zabfs/fenced/paused/{int(token.read())}"
            held, awaited = (os.open(view / name, os.O_RDWR) for name in ("held", "busy"))
            lock(held, fcntl.LOCK_EX)
            waiting = pool.submit(error_of, lock, awaited, fcntl.LOCK_EX)
            wait_until(lambda: "SETLKW" in (a / ".zabfs/waiting").read_text())
            assert error_of(lock, successor, fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
        with (b / ".zabfs/locks/paused").open("wb"):
            lock(successor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert waiting.result(TIMEOUT) == error_of(lock, held, fcntl.LOCK_EX) == "ESTALE"
        os.close(held)
        os.close(awaited)


def test_processes_that_share_a_descriptor_take_turns_with_fcntl(a, b):
    def in_a_child(*calls):
        if not (child := os.fork()):
            os._exit(any(error_of(fcntl.lockf, held, how) != wanted for how, wanted in calls))
        assert os.waitpid(child, 0)[1] == 0

    with (a / ".zabfs/locks/forked").open("rb+") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        in_a_child((fcntl.LOCK_EX | fcntl.LOCK_NB, "EAGAIN"), (fcntl.LOCK_UN, "ok"))
        assert try_open(b / ".zabfs/locks/forked") == "EAGAIN"
        fcntl.lockf(held, fcntl.LOCK_UN)
        # It ends without unlocking.
        in_a_child((fcntl.LOCK_EX, "ok"))
        fcntl.lockf(held, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_kazoo_and_mounts_queue_for_one_lock(a, b, spawn):
    with session() as zk:
        lock = zk.Lock("/.zabfs/locks/mixed", "kazoo:1")
        with (a / ".zabfs/locks/mixed").open("rb+") as held:
            first = int(held.read())
            assert not lock.acquire(blocking=False)
            waiting = threading.Thread(target=lock.acquire)
            waiting.start()
            wait_for_waiters(a, "mixed", 1)
            last = spawn(f"exec 9<> {b}/.zabfs/locks/mixed; cat <&9")
            wait_for_waiters(a, "mixed", 2)
        waiting.join(TIMEOUT)
        token = zk.exists(f"{lock.path}/{lock.node}").czxid
        assert (a / ".zabfs/elections/mixed").read_text() == "kazoo:1"
        (a / f".zabfs/fenced/mixed/{token}/by-kazoo").touch()
        assert last.poll() is None and ".zabfs" not in zk.get_children("/")
        lock.release()
        assert first < token < int(line_of(last))


def test_kazoo_shares_a_lock_with_mounts_and_frees_it_with_its_session(a):
    path = a / ".zabfs/rwlocks/both"
    with session() as zk:
        with path.open():
            assert not zk.WriteLock("/.zabfs/locks/both").acquire(blocking=False)
            assert zk.ReadLock("/.zabfs/locks/both").acquire(blocking=False)
        assert try_open(path) == "EAGAIN"
    assert try_open(path) == "ok"
