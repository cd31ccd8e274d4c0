"""Shared mappings beside writes, under locks, and as the shared memory of databases."""

import contextlib
import ctypes
import fcntl
import mmap
import multiprocessing
import os
import sqlite3
import subprocess

from scenario import Actor, expect, in_parallel, main, named_lock, outcome, sized

# In its znode, and in chunks.
SIZES = (4096, 100_000)


def mapped(path):
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def store_until(path, running, stop):
    view = mapped(path)
    while not stop.wait(0.001):
        view[0] = (view[0] + 1) % 256
        running.set()
    view.flush()


def write_beside_a_mapping(a, b):
    for size in SIZES:
        path = a / str(size)
        path.write_bytes(b"." * size)
        running, stop = multiprocessing.Event(), multiprocessing.Event()
        mapper = multiprocessing.Process(target=store_until, args=(path, running, stop), daemon=True)
        mapper.start()
        running.wait()
        view, fd = mapped(path), os.open(path, os.O_WRONLY)
        for offset in range(100, 200):
            os.pwrite(fd, b"W", offset)
            expect(view[offset], ord("W"), "a mapping on the writer's mount")
        stop.set()
        mapper.join()
        expect((b / str(size)).read_bytes()[100:200], b"W" * 100, f"writes to a file of {size} bytes")


def another_mount_writes_and_truncates(a, b):
    for size in SIZES:
        here, there = a / str(size), b / str(size)
        here.write_bytes(b"." * size)
        view = mapped(here)
        view[0] = view[20] = ord("m")
        with open(there, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), b"W", 10)
        view.flush()
        expect(there.read_bytes()[:21], b"m.........W.........m", "after the write-back")
        view[1] = ord("m")
        there.write_bytes(b"new")
        os.truncate(there, size)
        view.flush()
        # The recall writes the dirty page back, before or after the new contents.
        found = there.read_bytes()
        expect(found[:3] in (b"new", b"nmw") and found[3:] == bytes(size - 3), True, f"after O_TRUNC: {found[:21]}")
        view[2] = ord("m")
        view.close()
        expect(there.read_bytes(), found[:2] + b"m" + bytes(size - 3), "after the next store")


def two_mounts_store_to_alternate_bytes(a, b):
    for size in (8192, 5 << 20):
        (a / str(size)).write_bytes(b"." * size)
        views = [mapped(side / str(size)) for side in (a, b)]
        for first, view in enumerate(views):
            view[first::2] = b"ab"[first : first + 1] * (size // 2)
        for view in views:
            view.close()
        expect((a / str(size)).read_bytes() == b"ab" * (size // 2), True, f"both halves of {size} bytes are there")


def a_store_into_a_punched_hole_is_kept(a, b):
    (a / "file").write_bytes(b"." * 100_000)
    view = mapped(a / "file")
    view[0] = ord("m")
    libc = ctypes.CDLL(None)
    with open(a / "file", "r+b") as file:
        view[1] = ord("m")
        expect(libc.fallocate(file.fileno(), 3, ctypes.c_long(4), ctypes.c_long(3)), 0, "punching")
        view[5] = ord(".")
    view.close()
    expect((b / "file").read_bytes()[:8], b"mm..\0.\0.", "the file")


@contextlib.contextmanager
def locked(how, side, fd):
    """The counter's own descriptor is `fd`."""
    if how in ("flock", "lockf"):
        getattr(fcntl, how)(fd, fcntl.LOCK_EX)
        yield
        getattr(fcntl, how)(fd, fcntl.LOCK_UN)
    elif how == "named":
        with open(named_lock(side, "counter"), "w"):
            yield
    else:
        with open(side / "guard", "a") as guard:
            fcntl.flock(guard, fcntl.LOCK_EX)
            yield


def count(how, side, times):
    fd = os.open(side / how, os.O_RDWR)
    view = mmap.mmap(fd, 0)
    for _ in range(times):
        with locked(how, side, fd):
            view[:8] = (int.from_bytes(view[:8], "little") + 1).to_bytes(8, "little")


def a_counter_is_exact_under_every_kind_of_lock(a, b):
    each = sized(15, 90)
    for how, size in (("flock", 4096), ("lockf", 100_000), ("named", 100_000), ("another-file", 4096)):
        (a / how).write_bytes(bytes(size))
        in_parallel(*((count, how, side, each) for side in (a, b, a)))
        expect(int.from_bytes((b / how).read_bytes()[:8], "little"), 3 * each, f"the counter under {how}")


def a_lock_shows_a_mapping_that_its_file_has_grown(a, b):
    def grow(how):
        (a / how).write_bytes(b"." * 100_000)
        here, there = os.open(a / how, os.O_RDWR), os.open(b / how, os.O_RDWR)
        view = mmap.mmap(here, 0)
        os.ftruncate(there, 100)
        for size in (200, 100_000):
            expect((os.fstat(here).st_size < size, view[0]), (True, ord(".")), "the file before it grows")
            os.ftruncate(there, size)
            with locked(how, a, here):
                view[size - 1] = ord("m")
            with locked(how, b, there):
                expect(os.pread(there, 1, size - 1), b"m", f"a store under {how} at {size}")

    in_parallel((grow, "flock"), (grow, "named"))


def a_downgrade_shows_what_was_stored(a, b):
    (a / "file").write_bytes(b"." * 100)
    here, there = os.open(a / "file", os.O_RDWR), os.open(b / "file", os.O_RDONLY)
    writing, reading = mmap.mmap(here, 0), mmap.mmap(there, 0, prot=mmap.PROT_READ)
    expect(reading[:1], b".", "before")
    fcntl.lockf(here, fcntl.LOCK_EX)
    writing[0] = ord("m")
    fcntl.lockf(here, fcntl.LOCK_SH)
    fcntl.lockf(there, fcntl.LOCK_SH)
    expect(reading[:1], b"m", "under the shared lock")


def a_mapping_larger_than_the_baselines_loses_nothing(a, b):
    size, step = 300 << 20, 3 << 20
    with open(a / "large", "wb") as file:
        file.writelines(b"." * (1 << 20) for _ in range(size >> 20))
    view, there = mapped(a / "large"), os.open(b / "large", os.O_RDWR)
    for offset in range(0, size, 4096):
        if offset % step == 0:
            view[offset] = ord("1")
            os.pwrite(there, b"W", offset + 1)
        else:
            expect(view[offset], ord("."), "a byte")
    expect(view[1], ord("W"), "the page that was read first")
    for offset in range(0, size, step):
        view[offset + 2] = ord("2")
    view.close()
    expect({os.pread(there, 4, offset) for offset in range(0, size, step)}, {b"1W2."}, "the changed pages")


def sqlite_client(side):
    database = sqlite3.connect(side / "db", timeout=30, isolation_level=None)
    while True:
        try:
            database.execute("insert into t values (1)")
            yield "ok"
        except sqlite3.Error:
            yield "refused"


def sqlite_in_wal_mode_runs_on_one_mount_at_a_time(a, b):
    sqlite3.connect(a / "db").executescript("pragma journal_mode=wal; create table t(x)").connection.close()
    first, second, remote = Actor(sqlite_client, a), Actor(sqlite_client, a), Actor(sqlite_client, b)
    for _ in range(5):
        expect([client.step() for client in (first, second, remote)], ["ok", "ok", "refused"], "commits")
    first.stop()
    expect((remote.step(), second.step()), ("refused", "ok"), "while one local client is left")
    second.stop()
    expect(remote.step(), "ok", "when the first machine has closed it")
    remote.stop()
    database = sqlite3.connect(a / "db")
    expect(database.execute("select count(*) from t").fetchone(), (12,), "acknowledged commits")
    expect(database.execute("pragma integrity_check").fetchone(), ("ok",), "integrity")


class Value(ctypes.Structure):
    _fields_ = (("size", ctypes.c_size_t), ("data", ctypes.c_char_p))


def lmdb_client(path, flags):
    """Commits one new key per step."""
    lmdb = ctypes.CDLL("liblmdb.so.0")
    env, txn, dbi = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_uint()
    lmdb.mdb_env_create(ctypes.byref(env))
    code = lmdb.mdb_env_open(env, bytes(path), flags, 0o644)
    while code == 0:
        key = Value(16, os.urandom(16))
        code = (
            lmdb.mdb_txn_begin(env, None, 0, ctypes.byref(txn))
            or lmdb.mdb_dbi_open(txn, None, 0, ctypes.byref(dbi))
            or lmdb.mdb_put(txn, dbi, ctypes.byref(key), ctypes.byref(key), 0)
            or lmdb.mdb_txn_commit(txn)
        )
        yield os.strerror(code)
    yield os.strerror(code)


def lmdb_runs_on_one_mount_at_a_time(a, b, layouts="directory,file"):
    (a / "directory").mkdir()
    for name in layouts.split(","):
        flags, options = (0x4000, ["-n"]) if name == "file" else (0, [])
        local = [Actor(lmdb_client, a / name, flags) for _ in range(2)]
        expect({client.step() for _ in range(10) for client in local}, {"Success"}, "local commits")
        remote = Actor(lmdb_client, b / name, flags)
        expect(remote.step(), "No locks available", "opening it on another mount")
        for client in (*local, remote):
            client.stop()
        remote = Actor(lmdb_client, b / name, flags)
        expect(remote.step(), "Success", "when the first machine has closed it")
        remote.stop()
        shown = subprocess.run(["mdb_stat", *options, a / name], capture_output=True, text=True, check=True).stdout
        expect("Entries: 21\n" in shown, True, shown)


def only_shared_memory_is_kept_to_one_mount(a, b):
    for name, second in (("db.lock", "ok"), ("dpkg-lock", "ok"), ("db-shm", "ENOLCK")):
        (a / name).write_bytes(b"1234\n")
        with open(a / name, "r+b") as here, open(b / name, "r+b") as there:
            fcntl.lockf(here, fcntl.LOCK_SH, 1)
            expect(outcome(fcntl.lockf, there, fcntl.LOCK_SH, 1), second, f"a second shared lock on {name}")
            expect(outcome(fcntl.flock, there, fcntl.LOCK_EX), "ok", f"flock on {name}")
            fcntl.lockf(here, fcntl.LOCK_UN)
            expect(outcome(fcntl.lockf, there, fcntl.LOCK_EX | fcntl.LOCK_NB), "ok", f"{name} after the unlock")


if __name__ == "__main__":
    main(globals())
