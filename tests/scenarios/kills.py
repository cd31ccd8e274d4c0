"""A mount with cache=full is killed under load, and a second mount shows what is left.

A load is a generator that yields after each step, True if the step ended with an fsync. Its check returns how many
steps survived, and raises if what it finds is not the result of some number of whole steps.
"""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import sqlite3
import stat
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from caching import frozen
from deferral import WINDOW
from scenario import TIMEOUT, expect, main, wait_until

# In the znode, at its limit, and in chunks.
SIZES = (10, 3000, 16_384, 16_385, 150_000)
RECORD = 1000


def contents(number, size=None):
    size = size or SIZES[number % len(SIZES)]
    return (b"%09d\n" % number * (size // 10 + 1))[:size]


def fsync(path):
    fd = os.open(path, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def put(path, data, flags, is_synced=False):
    fd = os.open(path, os.O_WRONLY | flags, 0o644)
    if data:
        expect(os.write(fd, data), len(data), "bytes written")
    if is_synced:
        os.fsync(fd)
    os.close(fd)


class Namespace:
    """Random changes of a small tree, and a model of it."""

    def __init__(self, seed, syncs):
        self.seed, self.syncs = seed, syncs

    def steps(self):
        """Yields each step with the tree after it."""
        rng = random.Random(self.seed)
        # A node is [kind, mode, contents]; hard links share one.
        tree: dict[str, list] = {}
        for number in itertools.count():
            directories = [name for name, node in tree.items() if node[0] == stat.S_IFDIR]
            others = [name for name in tree if name not in directories]
            files = [name for name in others if tree[name][0] == stat.S_IFREG]
            empty_files = [name for name in files if not tree[name][2]]
            unused = [name for name in directories if not any(other.startswith(f"{name}/") for other in others)]
            new = f"{rng.choice(directories)}/{number}" if directories else ""
            choices = {
                "mkdir": len(directories) < 5,
                "rmdir": len(directories) > 2 and unused,
                "create": new and len(tree) < 60,
                "symlink": new and len(tree) < 30,
                "write": empty_files,
                "link": files and len(tree) < 40,
                "chmod": files,
                "rename": others,
                "replace": len(others) > 20,
                "unlink": len(others) > 10,
                "fsync": self.syncs and rng.random() < 0.05,
            }
            kind = rng.choice([kind for kind, is_possible in choices.items() if is_possible])
            pool = {"rmdir": unused, "write": empty_files, "link": files, "chmod": files}.get(kind, others)
            old = rng.choice(pool) if pool else ""
            if kind == "mkdir":
                new = str(number)
            elif kind == "replace":
                new = rng.choice([name for name in others if tree[name] is not tree[old]])
            self.change_model(tree, kind, old, new, number)
            yield (kind, old, new, number), tree

    @staticmethod
    def change_model(tree, kind, old, new, number):
        match kind:
            case "mkdir":
                tree[new] = [stat.S_IFDIR, 0o755, b""]
            case "create":
                tree[new] = [stat.S_IFREG, 0o644, b""]
            case "symlink":
                tree[new] = [stat.S_IFLNK, 0o777, b"%d" % number]
            case "write":
                tree[old][2] = contents(number)
            case "link":
                tree[new] = tree[old]
            case "chmod":
                tree[old][1] = 0o600 | number % 0o100
            case "rename" | "replace":
                tree[new] = tree.pop(old)
            case "unlink" | "rmdir":
                del tree[old]

    @staticmethod
    def change(root, kind, old, new, number):
        old, new = root / old, root / new
        calls = {
            "mkdir": lambda: new.mkdir(0o755),
            "rmdir": old.rmdir,
            "create": lambda: put(new, b"", os.O_CREAT | os.O_EXCL),
            "symlink": lambda: new.symlink_to(str(number)),
            "write": lambda: put(old, contents(number), 0),
            "link": lambda: os.link(old, new),
            "chmod": lambda: old.chmod(0o600 | number % 0o100),
            "rename": lambda: old.rename(new),
            "replace": lambda: old.rename(new),
            "unlink": old.unlink,
            "fsync": lambda: fsync(root),
        }
        calls[kind]()

    def load(self, root):
        for step, _ in self.steps():
            self.change(root, *step)
            yield step[0] == "fsync"

    def check(self, root, attempted):
        found: dict[str, list] = {}
        for path in root.rglob("*"):
            mode = path.lstat().st_mode
            data = b"" if stat.S_ISDIR(mode) else os.readlink(bytes(path)) if stat.S_ISLNK(mode) else path.read_bytes()
            found[str(path.relative_to(root))] = [stat.S_IFMT(mode), stat.S_IMODE(mode), data]
        steps = enumerate(itertools.islice(self.steps(), attempted), 1)
        matches = [count for count, (_, tree) in steps if tree == found]
        if not matches:
            shown = {name: (oct(kind | mode), len(data), data[:9]) for name, (kind, mode, data) in found.items()}
            raise AssertionError(f"no prefix of {attempted} steps with seed {self.seed} gives {shown}")
        return matches[-1]


class Replace:
    """Writes a temporary file and renames it over the current one."""

    def __init__(self, syncs):
        self.syncs = syncs

    def load(self, root):
        for number in itertools.count(1):
            is_synced = self.syncs and number % 3 == 0
            put(root / "new", contents(number), os.O_CREAT | os.O_EXCL, is_synced)
            (root / "new").rename(root / "current")
            if is_synced:
                fsync(root)
            yield is_synced

    def check(self, root, _):
        found = (root / "current").read_bytes()
        expect(len(found) > 0, True, "the renamed file has contents")
        expect(found, contents(int(found[:9])), "the renamed file")
        return int(found[:9])


class Append:
    """Appends to a file that stays open."""

    def __init__(self, syncs):
        self.syncs = syncs

    def load(self, root):
        fd = os.open(root / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        for number in itertools.count(1):
            time.sleep(0.002)
            os.write(fd, contents(number, RECORD))
            is_synced = self.syncs and number % 100 == 0
            if is_synced:
                os.fdatasync(fd)
            yield is_synced

    def check(self, root, attempted):
        found = (root / "log").read_bytes()
        written = b"".join(contents(number + 1, RECORD) for number in range(attempted))
        expect(written.startswith(found), True, f"the {len(found)} bytes of the log are a prefix of what was written")
        return len(found) // RECORD


class Sqlite:
    """Every commit is durable, although it ends with the unlink of the journal and no fsync."""

    def load(self, root):
        database = sqlite3.connect(root / "db")
        database.executescript("PRAGMA synchronous=FULL; CREATE TABLE t(n PRIMARY KEY, v)")
        for number in itertools.count(1):
            with database:
                database.execute("INSERT INTO t VALUES(?, ?)", (number, contents(number, 3000)))
            yield True

    def check(self, root, _):
        with contextlib.closing(sqlite3.connect(root / "db")) as database:
            expect(database.execute("PRAGMA integrity_check").fetchall(), [("ok",)], "SQLite's integrity check")
            rows = database.execute("SELECT n, v FROM t ORDER BY n").fetchall()
        expect(rows, [(number + 1, contents(number + 1, 3000)) for number in range(len(rows))], "the rows")
        return len(rows)


class Git:
    """Commits with git's default settings, which sync no loose object."""

    @staticmethod
    def git(root, *arguments):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "gc.auto=0"]
        environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
        command = ["git", "-C", root, *settings, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        expect(done.returncode, 0, f"git {arguments[0]}, which printed {done.stdout + done.stderr!r}")
        return done.stdout

    def load(self, root):
        self.git(root, "init", "--template=")
        for number in itertools.count(1):
            for index in range(3):
                (root / str((number + index) % 10)).write_bytes(random.randbytes(SIZES[(number + index) % len(SIZES)]))
            self.git(root, "add", ".")
            self.git(root, "commit", "-m", str(number))
            if number % 2:
                fsync(root)
            yield number % 2 == 1

    def check(self, root, _):
        self.git(root, "fsck", "--full", "--strict")
        return int(self.git(root, "rev-list", "--count", "HEAD"))


class Step(NamedTuple):
    began: float
    ended: float
    is_synced: bool


def work(load, root, journal, is_killed):
    """Runs a load until the mount fails, with a line in the journal for each step that returned."""
    os.umask(0o022)
    with open(journal, "a", buffering=1) as lines:
        try:
            began = time.monotonic()
            for is_synced in load.load(root):
                print(began, time.monotonic(), int(is_synced), file=lines)
                began = time.monotonic()
        except (OSError, sqlite3.Error, AssertionError):
            if not is_killed.is_set():
                raise


def read_journal(journal):
    lines = (line.split() for line in journal.read_text().splitlines())
    return [Step(float(began), float(ended), is_synced == "1") for began, ended, is_synced in lines]


def verify(name, load, root, steps):
    survived = load.check(root, len(steps) + 1)
    synced = max((count for count, step in enumerate(steps, 1) if step.is_synced), default=0)
    expect(synced <= survived <= len(steps) + 1, True, f"{name}: {survived} of {len(steps)} steps, {synced} synced")
    span = max(steps[-1].began - steps[survived].ended, 0) if survived < len(steps) else 0
    expect(span <= WINDOW, True, f"{name}: the lost steps span {span:.2f} s, which is within the window")
    return f"{name} lost {max(len(steps) - survived, 0)} of {len(steps)} ({span:.2f} s)"


def kill_under_load(a, b, mount, metadata_servers, round_number, seed):
    rng = random.Random(f"{seed} {round_number}")
    # Any fsync commits the whole mount, so some rounds have none; in others the servers stall before the kill.
    syncs, stalls = ((True, False), (False, True), (False, False), (True, True))[int(round_number) % 4]
    loads = {"namespace": Namespace(rng.getrandbits(32), syncs), "replace": Replace(syncs), "append": Append(syncs)}
    if syncs:
        loads |= {"sqlite": Sqlite(), "git": Git()}
    is_killed = multiprocessing.Event()
    with tempfile.TemporaryDirectory() as scratch:
        journals = {name: Path(scratch, name) for name in loads}
        workers = []
        for name, load in loads.items():
            (a / name).mkdir()
            journals[name].touch()
            workers.append(multiprocessing.Process(target=work, args=(load, a / name, journals[name], is_killed)))
            workers[-1].daemon = True
            workers[-1].start()

        def have_begun():
            expect([worker.exitcode for worker in workers], [None] * len(workers), "exit codes of the loads")
            return all(journal.stat().st_size for journal in journals.values())

        wait_until("every load has taken a step", have_begun)
        (a.parent / ".zabfs/sync").read_bytes()
        time.sleep(rng.uniform(0.2, 1) + (0 if syncs or stalls else WINDOW))
        with frozen(*metadata_servers.split(",") if stalls else ()):
            time.sleep(rng.uniform(0.5, 2) if stalls else 0)
            is_killed.set()
            os.kill(int(mount), signal.SIGKILL)
        for worker in workers:
            worker.join(TIMEOUT)
            expect(worker.exitcode, 0, "the exit code of a load")
        reports = [verify(name, load, b / name, read_journal(journals[name])) for name, load in loads.items()]
    print(f"round {round_number}: {', '.join(reports)}")


if __name__ == "__main__":
    main(globals())
