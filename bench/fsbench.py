#!/usr/bin/env python3
"""fsbench - a self-contained benchmark driver for a directory on any mounted filesystem.

Needs Python >= 3.10 (standard library only), plus `fio` for the bulk-data workloads and
`git`, `tar`, `ls`, `grep` for the workloads named after them.  Run it as root: dropping
the page cache needs that (otherwise "cold" figures are marked as not cold).

    fsbench.py /mnt/fs --label myfs --json myfs.json
    fsbench.py /mnt/fs --workloads seq_write,create_4k --scale 0.2
    fsbench.py /mnt/fs --remount-cmd 'umount /mnt/fs && mount-my-fs /mnt/fs'
    fsbench.py --compare a.json b.json [c.json ...]

What is measured, at --scale 1 (all sizes and counts scale linearly):

  seq_write       fio, 1 job, 1 MiB blocks, 512 MiB, buffered, fsync at the end counted in
  seq_read_cold   the same file after dropping caches (and after --remount-cmd, if given)
  seq_read_warm   the same file straight after that
  rand_read_4k    fio libaio 4 KiB random reads over that file, 6 s each: 1 job x depth 1
                  (qd1) and 4 jobs x depth 16 (qd16x4); O_DIRECT unless --direct 0
  rand_write_4k   the same with writes, fsync at the end counted in
  fsync_write_4k  append 4 KiB + fsync, one thread, 1000 times
  small_writes    write a new file 512 bytes at a time, 10 MB, fsync at the end counted in
  medium_files    write 1000 files of 100 kB, then read them cold in random order, 1 process
  create_4k       create + write 4 KiB + close, 3000 files over 10 directories, once from
                  1 process and once from 4 processes
  stat_all        cold: lstat of all of those files in name order, 1 process
  readdir_ls_lR   cold: `ls -lR` of them
  open_read_4k    cold: open + read 4 KiB + close of each
  warm_files      lstat, then open + read + close, of 300 of them again and again, 2 s each
  rename          rename each (odd ones into the neighbouring directory)
  unlink          unlink each
  mkdir_rmdir     mkdir 2000 directories under one parent, then rmdir them
  untar           `tar -xf` of a deterministic synthetic source tree (3000 files in about
                  230 directories, log-normal sizes, about 40 MB) kept outside the tested
                  filesystem
  grep_tree       cold: `grep -r` of that tree (reads every byte)
  git_workload    git init, add, commit, status (twice, cold then warm) over that tree
  sqlite_txn      500 one-row transactions, default rollback journal, synchronous=FULL
  sqlite_queries  random lookups in a warm database of 40 MB that is open for writing, 3 s
  postgres        pgbench at scale 3 with 8 MB of shared buffers and 2 clients: selects, then TPC-B, 5 s each
  log_and_reader  one process appends records of 1,000 bytes while another reads them, 3 s
  read_back       read 64 MiB in pieces of 4 KiB through the descriptor that wrote them
  mapped_file     fill 128 MiB through a shared mapping, then read them cold through one
  copy_large      `cp` of 128 MiB within the tested filesystem, fsync counted in
  replace_file    write 30 kB to a temporary name and rename it over the last version, 2 s
  absent_names    lstat of 200 names that do not exist, as compilers and interpreters search, 2 s
  rsync_tree      `rsync -a` of 1000 files of 1 to 60 kB, then again after all have changed

Creating, renaming and removing end with an fsync of the directory, which is counted in.

"Cold" is: sync, --remount-cmd, `echo 3 > /proc/sys/vm/drop_caches`.  Without a remount a
client that caches in its own memory stays warm.  On a single machine dropping caches also
empties the page cache under the servers.

Every loop stops at --time-limit seconds and reports the rate reached so far (with a note);
a failing workload is recorded and the others go on.  Everything is written under one fresh
directory below DIR, removed at the end.
"""
import argparse
import glob
import io
import json
import math
import mmap
import multiprocessing
import os
import platform
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")
Json = dict[str, Any]

FORMAT = 1
MIB = 1 << 20
BLOCK = bytes((i * 131 + 17) & 0xFF for i in range(4096))

WORKLOADS = [
    "seq_write", "seq_read_cold", "seq_read_warm", "rand_read_4k", "rand_write_4k",
    "fsync_write_4k", "small_writes", "medium_files", "create_4k", "stat_all", "readdir_ls_lR", "open_read_4k", "warm_files",
    "rename", "unlink", "mkdir_rmdir", "untar", "grep_tree", "git_workload", "sqlite_txn",
    "sqlite_queries", "postgres", "log_and_reader", "read_back", "mapped_file", "copy_large", "replace_file",
    "absent_names", "rsync_tree",
]


class Failed(Exception):
    pass


class TooSlow(Failed):
    pass


def pct(sorted_values: Sequence[float], q: float) -> float:
    """The q-quantile (0..1) of an already sorted list, nearest rank."""
    if not sorted_values:
        return float("nan")
    return sorted_values[min(len(sorted_values) - 1, max(0, math.ceil(q * len(sorted_values)) - 1))]


def cpu_busy_seconds() -> float:
    """CPU seconds used by the whole machine since boot (user+nice+system+irq+softirq)."""
    try:
        with open("/proc/stat") as f:
            v = [int(x) for x in f.readline().split()[1:]]
        return (v[0] + v[1] + v[2] + v[5] + v[6]) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return float("nan")


def load1() -> float:
    try:
        return os.getloadavg()[0]
    except OSError:
        return float("nan")


def process_memory(pids: Iterable[str]) -> list[Json]:
    """RSS and PSS (KiB) and command name of each live pid."""
    out = []
    for pid in pids:
        try:
            fields = {}
            with open(f"/proc/{pid}/status") as f:
                for line in f:
                    k, _, rest = line.partition(":")
                    fields[k] = rest.strip()
            pss = None
            try:
                with open(f"/proc/{pid}/smaps_rollup") as f:
                    for line in f:
                        if line.startswith("Pss:"):
                            pss = int(line.split()[1])
            except OSError:
                pass
            out.append({"pid": int(pid), "name": fields.get("Name"), "pss_kib": pss,
                        "rss_kib": int(fields.get("VmRSS", "0 kB").split()[0]),
                        "peak_rss_kib": int(fields.get("VmHWM", "0 kB").split()[0])})
        except (OSError, ValueError):
            continue
    return out


def _create_worker(args: tuple[str, int, str, int, int, int, float, float]) -> tuple[int, float]:
    """Create files numbered first, first+step, ... below count; returns how many were made."""
    base, ndirs, prefix, first, step, count, deadline, start_at = args
    while time.monotonic() < start_at:
        time.sleep(0.0005)
    made = 0
    flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY
    for i in range(first, count, step):
        if made % 16 == 0 and time.monotonic() > deadline:
            break
        fd = os.open(f"{base}/d{i % ndirs}/{prefix}{i:06d}", flags, 0o644)
        try:
            os.write(fd, BLOCK)
        finally:
            os.close(fd)
        made += 1
    return made, time.monotonic()


class Bench:
    def __init__(self, opts: argparse.Namespace) -> None:
        self.o = opts
        self.scale: float = opts.scale
        self.notes: list[str] = []
        self.metrics: Json = {}
        self.dir: str = tempfile.mkdtemp(prefix="fsbench.", dir=opts.dir)
        self.scratch: str = tempfile.mkdtemp(prefix="fsbench-scratch.", dir=opts.scratch)
        self.big = os.path.join(self.dir, "big.dat")
        self.big_size = max(4, round(512 * self.scale)) * MIB
        self.files_root = os.path.join(self.dir, "files")
        self.ndirs = 10
        self.tree_root = os.path.join(self.dir, "tree")
        self.tar = ""
        self.tree_stats: dict[str, int] = {}
        self.tree_files = 0

    # -- helpers -------------------------------------------------------------------------

    def n(self, base: int) -> int:
        """A count at the chosen scale."""
        return max(10, round(base * self.scale))

    def metric(self, name: str, value: float, unit: str, higher_is_better: bool = True) -> None:
        self.metrics[name] = {"value": value, "unit": unit, "higher_is_better": higher_is_better}

    def note(self, text: str) -> None:
        self.notes.append(text)

    def cold(self) -> None:
        """Empty every cache that can be emptied."""
        os.sync()
        if self.o.remount_cmd:
            r = subprocess.run(self.o.remount_cmd, shell=True, stdout=subprocess.PIPE,
                               stderr=subprocess.STDOUT, cwd="/", timeout=120, check=False)
            if r.returncode != 0:
                raise Failed(f"--remount-cmd exited {r.returncode}: {r.stdout.decode(errors='replace')[-300:]}")
            if not os.path.isdir(self.dir):
                raise Failed("the test directory is not there after --remount-cmd")
        try:
            with open("/proc/sys/vm/drop_caches", "w") as f:
                f.write("3\n")
        except OSError as e:
            self.note(f"caches not dropped ({e.strerror})")

    def commit(self) -> None:
        """fsync the test directory, so that deferred namespace changes are paid for."""
        fd = os.open(self.dir, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def deadline(self) -> float:
        return time.monotonic() + float(self.o.time_limit)

    def limited(self, done: int, total: int) -> None:
        if done < total:
            self.note(f"stopped by the time limit at {done} of {total}")

    def run_tool(self, argv: list[str], cwd: str | None = None, env: dict[str, str] | None = None,
                 ok: tuple[int, ...] = (0,)) -> float:
        """Run a program, output thrown away; returns the seconds it took."""
        t = time.monotonic()
        p = subprocess.Popen(argv, cwd=cwd, env=env, stdin=subprocess.DEVNULL,
                             stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, start_new_session=True)
        try:
            _, err = p.communicate(timeout=self.o.tool_limit)
        except subprocess.TimeoutExpired:
            os.killpg(p.pid, signal.SIGKILL)
            p.communicate()
            raise TooSlow(f"{argv[0]} did not finish within {self.o.tool_limit:g} s")
        dt = time.monotonic() - t
        if p.returncode not in ok:
            raise Failed(f"{' '.join(argv[:3])} exited {p.returncode}: {err.decode(errors='replace')[-300:]}")
        return dt

    def fio(self, **kw: object) -> Json:
        """Run one fio job group; returns its parsed JSON for the (only) group."""
        argv = ["fio", "--output-format=json", "--group_reporting", "--fallocate=none",
                "--thread", f"--filename={self.big}", f"--size={self.big_size}"]
        argv += [f"--{k}" if v is True else f"--{k}={v}" for k, v in kw.items()]
        try:
            r = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True,
                               timeout=self.o.tool_limit, cwd="/", check=False)
        except FileNotFoundError:
            raise Failed("fio is not installed")
        except subprocess.TimeoutExpired:
            raise Failed(f"fio did not finish within {self.o.tool_limit} s")
        text = r.stdout.decode(errors="replace")
        err = r.stderr.decode(errors="replace").strip()
        try:
            job: Json = json.loads(text[text.index("{"):])["jobs"][0]
        except (ValueError, LookupError):
            raise Failed(f"fio exited {r.returncode}: {(err or text)[-300:]}")
        if r.returncode != 0 or job.get("error"):
            raise Failed(f"fio exited {r.returncode}, error {job.get('error')}: {err[-300:]}")
        return job

    def ensure_big(self) -> None:
        if not os.path.exists(self.big) or os.path.getsize(self.big) != self.big_size:
            with open(self.big, "wb") as f:
                chunk = random.Random(7).randbytes(MIB)
                f.writelines(chunk for _ in range(self.big_size // MIB))
                f.flush()
                os.fsync(f.fileno())

    def make_dirs(self) -> None:
        for d in range(self.ndirs):
            os.makedirs(f"{self.files_root}/d{d}", exist_ok=True)

    def ensure_files(self) -> list[tuple[str, str]]:
        """All small files as (directory, name) sorted; made here if create_4k did not run."""
        self.make_dirs()
        listing = self.list_files()
        if not listing:
            now = time.monotonic()
            _create_worker((self.files_root, self.ndirs, "p", 0, 1, self.n(6000), now + self.o.tool_limit, now))
            listing = self.list_files()
        return listing

    def list_files(self) -> list[tuple[str, str]]:
        out = []
        for d in range(self.ndirs):
            path = f"{self.files_root}/d{d}"
            if os.path.isdir(path):
                out += [(path, name) for name in sorted(os.listdir(path))]
        return out

    def ensure_tar(self) -> None:
        """Write the synthetic source tree as a tarball into the scratch directory."""
        if self.tar:
            return
        rng = random.Random(20240229)
        words = ["let", "mut", "fn", "return", "if", "else", "match", "struct", "impl", "self", "pub",
                 "use", "static", "const", "int", "char", "void", "for", "while", "i", "j", "buf", "len",
                 "node", "chunk", "err", "ok", "0", "1", "0xff", "=", "==", "+", "->", "{", "}", "(", ")", ";"]
        words += ["".join(rng.choice("abcdefghijklmnopqrstuvwxyz_") for _ in range(rng.randint(4, 14)))
                  for _ in range(3000)]
        lines = []
        for _ in range(30000):
            lines.append("    " * rng.randint(0, 4) + " ".join(rng.choices(words, k=rng.randint(1, 11))))
        pool = "\n".join(lines).encode()
        count = self.n(3000)
        sigma = 1.5
        mu = math.log(40e6 / 3000) - sigma * sigma / 2
        path = os.path.join(self.scratch, "tree.tar")
        total = 0
        dirs = ["tree"] + [f"tree/mod{a:02d}" for a in range(15)]
        dirs += [f"tree/mod{a:02d}/part{b:02d}" for a in range(15) for b in range(15)]
        with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as tar:
            for d in dirs:
                ti = tarfile.TarInfo(d)
                ti.type, ti.mode, ti.mtime = tarfile.DIRTYPE, 0o755, 1700000000
                tar.addfile(ti)
            for i in range(count):
                size = min(4 * MIB, max(40, int(rng.lognormvariate(mu, sigma))))
                head = f"// file {i} of the synthetic tree\n".encode()
                body = bytearray(head)
                while len(body) < size:
                    at = rng.randrange(len(pool) - 1)
                    body += pool[at:at + rng.randint(200, 20000)]
                del body[size:]
                ext = rng.choice([".rs", ".c", ".h", ".py", ".md", ".toml"])
                ti = tarfile.TarInfo(f"{rng.choice(dirs[1:])}/file{i:05d}{ext}")
                ti.size, ti.mode, ti.mtime = size, 0o644, 1700000000 + i
                tar.addfile(ti, io.BytesIO(bytes(body)))
                total += size
        self.tar = path
        self.tree_stats = {"files": count, "dirs": len(dirs), "bytes": total}

    def ensure_tree(self) -> None:
        self.ensure_tar()
        if not os.path.isdir(self.tree_root):
            self.run_tool(["tar", "-xf", self.tar, "-C", self.dir])
            self.tree_files = self.tree_stats["files"]

    # -- workloads -----------------------------------------------------------------------

    def w_seq_write(self) -> None:
        if os.path.exists(self.big):
            os.unlink(self.big)
        j = self.fio(name="seq_write", rw="write", bs="1M", ioengine="psync", end_fsync=1)
        w = j["write"]
        self.metric("MB/s", w["io_bytes"] / (w["runtime"] / 1000) / 1e6, "MB/s")

    def seq_read(self) -> None:
        # invalidate=0: fio would otherwise drop the file's cached pages itself.
        j = self.fio(name="seq_read", rw="read", bs="1M", ioengine="psync", invalidate=0)
        r = j["read"]
        self.metric("MB/s", r["io_bytes"] / (max(1, r["runtime"]) / 1000) / 1e6, "MB/s")

    def w_seq_read_cold(self) -> None:
        self.ensure_big()
        self.cold()
        self.seq_read()

    def w_seq_read_warm(self) -> None:
        self.ensure_big()
        with open(self.big, "rb", buffering=0) as f:
            while f.read(MIB):
                pass
        self.seq_read()

    def rand(self, rw: str, key: str) -> None:
        self.ensure_big()
        self.cold()
        runtime = max(1, round(6 * min(self.scale, 5)))
        direct = self.o.direct
        for tag, depth, jobs in (("qd1", 1, 1), ("qd16x4", 16, 4)):
            args = {"name": tag, "rw": rw, "bs": "4k", "ioengine": "libaio", "iodepth": depth, "numjobs": jobs,
                    "runtime": runtime, "time_based": True, "norandommap": True, "end_fsync": int(key == "write"),
                    "lat_percentiles": 1, "clat_percentiles": 0}
            try:
                j = self.fio(direct=direct, **args)
            except Failed as e:
                if not direct:
                    raise
                self.note(f"O_DIRECT failed ({str(e)[:80]}); buffered instead")
                direct = 0
                j = self.fio(direct=0, **args)
            d = j[key]
            ops = d["total_ios"] / (max(1, d["runtime"]) / 1000)
            self.metric(f"{tag}_iops", ops, "IOPS")
            # Of the whole latency: where submitting blocks (FUSE without async direct I/O), the
            # completion latency alone is next to nothing.
            p99 = d.get("lat_ns", {}).get("percentile", {}).get("99.000000")
            if p99 is not None:
                self.metric(f"{tag}_p99", p99 / 1e6, "ms", False)
        self.note("O_DIRECT" if direct else "buffered")

    def w_rand_read_4k(self) -> None:
        self.rand("randread", "read")

    def w_rand_write_4k(self) -> None:
        self.rand("randwrite", "write")

    def w_fsync_write_4k(self) -> None:
        total = self.n(1000)
        lat = []
        end = self.deadline()
        path = os.path.join(self.dir, "fsync.dat")
        fd = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)
        try:
            t0 = time.monotonic()
            for _ in range(total):
                a = time.monotonic()
                if a > end:
                    break
                os.write(fd, BLOCK)
                os.fsync(fd)
                lat.append(time.monotonic() - a)
            dt = time.monotonic() - t0
        finally:
            os.close(fd)
        os.unlink(path)
        self.limited(len(lat), total)
        lat.sort()
        self.metric("ops/s", len(lat) / dt, "ops/s")
        self.metric("p50", pct(lat, 0.50) * 1e3, "ms", False)
        self.metric("p99", pct(lat, 0.99) * 1e3, "ms", False)

    def w_small_writes(self) -> None:
        path, piece, total = os.path.join(self.dir, "small.dat"), BLOCK[:512], self.n(20000)
        end, done = self.deadline(), 0
        fd = os.open(path, os.O_CREAT | os.O_WRONLY, 0o644)
        try:
            t0 = time.monotonic()
            while done < total and time.monotonic() < end:
                os.write(fd, piece)
                done += 1
            os.fsync(fd)
            dt = time.monotonic() - t0
        finally:
            os.close(fd)
        with open(path, "rb") as f:
            if f.read() != piece * done:
                raise Failed(f"{path} has wrong content")
        os.unlink(path)
        self.limited(done, total)
        self.metric("writes/s", done / dt, "writes/s")

    def w_medium_files(self) -> None:
        base, body = os.path.join(self.dir, "medium"), random.Random(11).randbytes(100_000)
        os.makedirs(base)
        paths = [f"{base}/{i}.jpg" for i in range(self.n(1000))]

        def write(path: str) -> None:
            with open(path, "wb") as f:
                f.write(body)

        def read(path: str) -> None:
            with open(path, "rb") as f:
                if f.read() != body:
                    raise Failed(f"{path} has wrong content")

        paths = paths[:self.each(paths, write, "write", commit=True)]
        random.Random(12).shuffle(paths)
        self.cold()
        self.each(paths, read, "read")

    def w_create_4k(self) -> None:
        self.make_dirs()
        count = self.n(3000)
        for procs, prefix in ((1, "a"), (4, "b")):
            start = time.monotonic() + (0.3 if procs > 1 else 0)
            jobs = [(self.files_root, self.ndirs, prefix, k, procs, count, start + self.o.time_limit, start)
                    for k in range(procs)]
            if procs == 1:
                results = [_create_worker(jobs[0])]
            else:
                with multiprocessing.get_context("fork").Pool(procs) as pool:
                    results = pool.map(_create_worker, jobs, chunksize=1)
                    # Leaving the block sends SIGTERM, whose handler a worker can miss just before it sleeps.
                    pool.close()
                    pool.join()
            made = sum(m for m, _ in results)
            before_commit = time.monotonic()
            self.commit()
            dt = max(t for _, t in results) - start + time.monotonic() - before_commit
            self.limited(made, count)
            self.metric(f"{procs}proc", made / dt, "files/s")

    def each(self, items: Sequence[T], fn: Callable[[T], object], name: str = "files/s",
             unit: str = "files/s", commit: bool = False) -> int:
        """Apply fn to each item up to the time limit; records the rate; returns how many."""
        end = self.deadline()
        done = 0
        t0 = time.monotonic()
        for it in items:
            if done % 16 == 0 and time.monotonic() > end:
                break
            fn(it)
            done += 1
        if commit:
            self.commit()
        dt = time.monotonic() - t0
        self.limited(done, len(items))
        self.metric(name, done / max(dt, 1e-9), unit)
        return done

    def w_stat_all(self) -> None:
        files = self.ensure_files()
        self.cold()
        self.each([f"{d}/{n}" for d, n in files], os.lstat)

    def w_readdir_ls_lR(self) -> None:
        files = self.ensure_files()
        self.cold()
        dt = self.run_tool(["ls", "-lR", self.files_root])
        self.metric("files/s", len(files) / dt, "files/s")

    def w_open_read_4k(self) -> None:
        files = self.ensure_files()
        self.cold()

        def one(path: str) -> None:
            fd = os.open(path, os.O_RDONLY)
            try:
                data = os.read(fd, 4096)
            finally:
                os.close(fd)
            if data != BLOCK:
                raise Failed(f"{path} has wrong content ({len(data)} bytes)")

        self.each([f"{d}/{n}" for d, n in files], one)

    def w_warm_files(self) -> None:
        paths = [f"{d}/{n}" for d, n in self.ensure_files()][:300]

        def read(path: str) -> None:
            fd = os.open(path, os.O_RDONLY)
            os.read(fd, 4096)
            os.close(fd)

        for name, one in (("stat", os.lstat), ("open_read", read)):
            for path in paths:
                one(path)
            t0, done = time.monotonic(), 0
            while time.monotonic() - t0 < 2:
                for path in paths:
                    one(path)
                done += len(paths)
            self.metric(name, done / (time.monotonic() - t0), "files/s")

    def w_rename(self) -> None:
        files = self.ensure_files()
        pairs = []
        for k, (d, name) in enumerate(files):
            to = f"{self.files_root}/d{(int(d.rsplit('d', 1)[1]) + 1) % self.ndirs}" if k % 2 else d
            pairs.append((f"{d}/{name}", f"{to}/r{name}"))
        self.each(pairs, lambda p: os.rename(*p), commit=True)

    def w_unlink(self) -> None:
        self.each([f"{d}/{n}" for d, n in self.ensure_files()], os.unlink, commit=True)

    def w_mkdir_rmdir(self) -> None:
        base = os.path.join(self.dir, "dirs")
        os.makedirs(base, exist_ok=True)
        names = [f"{base}/dir{i:06d}" for i in range(self.n(2000))]
        done = self.each(names, os.mkdir, "mkdir", "ops/s", commit=True)
        self.each(names[:done], os.rmdir, "rmdir", "ops/s", commit=True)

    def w_untar(self) -> None:
        self.ensure_tar()
        if os.path.isdir(self.tree_root):
            shutil.rmtree(self.tree_root)
        try:
            dt = self.run_tool(["tar", "-xf", self.tar, "-C", self.dir])
        except TooSlow:
            self.tree_files = sum(len(files) for _, _, files in os.walk(self.tree_root))
            self.metric("files/s", self.tree_files / self.o.tool_limit, "files/s")
            self.limited(self.tree_files, self.tree_stats["files"])
            return
        self.tree_files = self.tree_stats["files"]
        self.metric("files/s", self.tree_files / dt, "files/s")
        self.metric("seconds", dt, "s", False)

    def w_grep_tree(self) -> None:
        self.ensure_tree()
        self.cold()
        # No line matches, so grep reads everything and exits 1.
        dt = self.run_tool(["grep", "-r", "-F", "@no such line@", self.tree_root], ok=(0, 1))
        self.metric("files/s", self.tree_files / dt, "files/s")
        if self.tree_files == self.tree_stats["files"]:
            self.metric("seconds", dt, "s", False)
        else:
            self.note(f"only {self.tree_files} files were there")

    def w_git_workload(self) -> None:
        self.ensure_tree()
        if self.tree_files != self.tree_stats["files"]:
            raise Failed("not run: untar did not finish")
        env = dict(os.environ, GIT_CONFIG_GLOBAL="/dev/null", GIT_CONFIG_SYSTEM="/dev/null",
                   GIT_AUTHOR_NAME="b", GIT_AUTHOR_EMAIL="b@example.org", GIT_COMMITTER_NAME="b",
                   GIT_COMMITTER_EMAIL="b@example.org", GIT_TERMINAL_PROMPT="0", LC_ALL="C",
                   GIT_CEILING_DIRECTORIES=self.dir)
        for k in ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"):
            env.pop(k, None)
        git = ["git", "-c", "gc.auto=0", "-c", "maintenance.auto=false", "-c", "safe.directory=*"]
        if os.path.isdir(f"{self.tree_root}/.git"):
            shutil.rmtree(f"{self.tree_root}/.git")
        total = 0.0
        for step, argv in (("init", ["init", "-q"]), ("add", ["add", "-A"]),
                           ("commit", ["commit", "-q", "-m", "all"]), ("status_cold", ["status", "--porcelain"]),
                           ("status_warm", ["status", "--porcelain"])):
            if step == "status_cold":
                self.cold()
            dt = self.run_tool(git + argv, cwd=self.tree_root, env=env)
            total += dt
            self.metric(step, dt, "s", False)
        self.metric("total", total, "s", False)

    def w_sqlite_txn(self) -> None:
        path = os.path.join(self.dir, "test.sqlite")
        db = sqlite3.connect(path, isolation_level=None, timeout=10)
        total, done, end = self.n(500), 0, self.deadline()
        try:
            db.execute("create table t (id integer primary key, k text, v blob)")
            t0 = time.monotonic()
            for i in range(total):
                if time.monotonic() > end:
                    break
                db.execute("begin immediate")
                db.execute("insert into t (k, v) values (?, ?)", (f"key{i}", BLOCK[:200]))
                db.execute("commit")
                done += 1
            dt = time.monotonic() - t0
            got = db.execute("select count(*) from t").fetchone()[0]
            if got != done:
                raise Failed(f"{done} rows inserted, {got} found")
        finally:
            db.close()
        os.unlink(path)
        self.limited(done, total)
        self.metric("txn/s", done / dt, "txn/s")

    def repeat(self, call: Callable[[int], object], name: str, seconds: float = 2, commit: bool = False) -> None:
        """Calls call(0), call(1), ... for that long, and reports the rate."""
        done, t0 = 0, time.monotonic()
        while time.monotonic() < t0 + seconds:
            call(done)
            done += 1
        if commit:
            self.commit()
        self.metric(name, done / (time.monotonic() - t0), name)

    def w_sqlite_queries(self) -> None:
        local, rows, rng = os.path.join(self.scratch, "queries.sqlite"), self.n(100_000), random.Random(13)
        db = sqlite3.connect(local)
        db.execute("create table t (id integer primary key, v blob)")
        db.executemany("insert into t values (?, ?)", ((i, BLOCK[:400]) for i in range(rows)))
        db.commit()
        db.close()
        path = shutil.copy(local, self.dir)
        self.run_tool(["cat", path])
        db = sqlite3.connect(path)

        def query(_: int) -> None:
            if db.execute("select v from t where id = ?", (rng.randrange(rows),)).fetchone()[0] != BLOCK[:400]:
                raise Failed("a row has wrong content")

        try:
            db.execute("select sum(length(v)) from t").fetchone()
            self.repeat(query, "queries/s", 3)
            db.execute("begin")
            self.repeat(query, "in_one_txn", 3)
        finally:
            db.close()

    def w_postgres(self) -> None:
        found = glob.glob("/usr/lib/postgresql/*/bin/initdb")
        if not found:
            raise Failed("PostgreSQL is not installed")
        data, sockets = os.path.join(self.dir, "postgres"), os.path.join(self.scratch, "sockets")
        for path in (data, sockets):
            os.chmod(os.path.dirname(path), 0o755)
            os.mkdir(path, 0o700)
            shutil.chown(path, "postgres")

        def tool(name: str, *args: str) -> str:
            r = subprocess.run([os.path.join(os.path.dirname(found[0]), name), *args], user="postgres", cwd="/", text=True,
                               env={"PGDATA": data, "PGHOST": sockets}, capture_output=True, timeout=self.o.tool_limit,
                               check=False)
            if r.returncode:
                raise Failed(f"{name}: {r.stderr[-300:]}")
            return r.stdout

        tool("initdb", "--no-sync")
        tool("pg_ctl", "start", "-l", f"{sockets}/log", "-o", f"-c listen_addresses= -k {sockets} -B 8MB")
        try:
            tool("pgbench", "-i", "-s", "3")
            for name, script in (("selects/s", "select-only"), ("txn/s", "tpcb-like")):
                out = tool("pgbench", "-n", "-c", "2", "-T", "5", "-b", script)
                self.metric(name, float(out.split("tps = ")[1].split()[0]), name)
        finally:
            tool("pg_ctl", "stop", "-m", "immediate")

    def w_log_and_reader(self) -> None:
        path, record = os.path.join(self.dir, "log"), BLOCK[:1000]

        def follow() -> None:
            with open(path, "rb", buffering=0) as f:
                tail = b""
                while tail != b"THE END":
                    got = f.read(65536)
                    tail = (tail + got)[-7:]
                    if not got:
                        time.sleep(0.001)

        with open(path, "ab", buffering=0) as f:
            reader = multiprocessing.get_context("fork").Process(target=follow)
            reader.start()
            self.repeat(lambda _: f.write(record), "appends/s", 3)
            f.write(b"THE END")
        reader.join(self.o.time_limit)
        if reader.exitcode != 0:
            reader.kill()
            raise Failed("the reader did not see the end of the log")

    def w_read_back(self) -> None:
        with open(os.path.join(self.dir, "spill"), "w+b", buffering=0) as f:
            f.writelines(BLOCK * 256 for _ in range(self.n(64)))
            os.fsync(f.fileno())
            f.seek(0)
            t0, end = time.monotonic(), self.deadline()
            while time.monotonic() < end and (got := f.read(4096)):
                if got != BLOCK:
                    raise Failed("wrong content")
            self.metric("MB/s", f.tell() / 1e6 / (time.monotonic() - t0), "MB/s")

    def w_mapped_file(self) -> None:
        path, count, piece = os.path.join(self.dir, "mapped"), self.n(128), random.Random(14).randbytes(MIB)
        t0 = time.monotonic()
        with open(path, "w+b") as f:
            f.truncate(count * MIB)
            with mmap.mmap(f.fileno(), 0) as m:
                for _ in range(count):
                    m.write(piece)
                m.flush()
        self.metric("write", count * MIB / 1e6 / (time.monotonic() - t0), "MB/s")
        self.cold()
        t0 = time.monotonic()
        with open(path, "rb") as cold, mmap.mmap(cold.fileno(), 0, prot=mmap.PROT_READ) as m:
            if any(m.read(MIB) != piece for _ in range(count)):
                raise Failed("wrong content")
        self.metric("read", count * MIB / 1e6 / (time.monotonic() - t0), "MB/s")

    def w_copy_large(self) -> None:
        path, size = os.path.join(self.dir, "original"), self.n(128) * MIB
        with open(path, "wb") as f:
            f.write(os.urandom(size))
            os.fsync(f.fileno())
        took = self.run_tool(["cp", path, path + ".copy"]) + self.run_tool(["sync", path + ".copy"])
        self.metric("MB/s", size / 1e6 / took, "MB/s")

    def w_replace_file(self) -> None:
        path = os.path.join(self.dir, "state.json")

        def replace(_: int) -> None:
            with open(path + ".new", "wb") as f:
                f.write((BLOCK * 8)[:30_000])
            os.rename(path + ".new", path)

        self.repeat(replace, "files/s", commit=True)

    def w_absent_names(self) -> None:
        base = os.path.join(self.dir, "include")
        os.mkdir(base)
        self.repeat(lambda i: os.path.lexists(f"{base}/{i % 200}.h"), "names/s")

    def w_rsync_tree(self) -> None:
        source, count, rng = os.path.join(self.scratch, "site"), self.n(1000), random.Random(15)
        for name in ("first", "changed"):
            for i in range(count):
                os.makedirs(f"{source}/{i % 30}", exist_ok=True)
                with open(f"{source}/{i % 30}/{i}", "wb") as f:
                    f.write(rng.randbytes(rng.randrange(1000, 60_000)))
            t0 = time.monotonic()
            self.run_tool(["rsync", "-a", source, self.dir])
            self.commit()
            self.metric(name, count / (time.monotonic() - t0), "files/s")

    # -- driving -------------------------------------------------------------------------

    def run(self, names: list[str]) -> Json:
        results = {}
        for name in names:
            self.metrics, self.notes = {}, []
            load, cpu, t0 = load1(), cpu_busy_seconds(), time.monotonic()
            error = None
            try:
                getattr(self, "w_" + name)()
            except KeyboardInterrupt:
                raise
            except Failed as e:
                error = str(e)
            except Exception as e:  # noqa: BLE001 - one failing workload must not stop the others
                error = f"{type(e).__name__}: {e}"
                if self.o.verbose:
                    traceback.print_exc()
            results[name] = {"metrics": self.metrics, "error": error, "notes": self.notes,
                             "elapsed_s": round(time.monotonic() - t0, 3),
                             "machine_cpu_s": round(cpu_busy_seconds() - cpu, 2), "load1_before": load}
            print_rows(name, results[name])
        return results

    def cleanup(self) -> float:
        t0 = time.monotonic()
        errors: list[str] = []
        for d in (self.dir, self.scratch):
            for _ in range(3):
                errors.clear()
                shutil.rmtree(d, onerror=lambda fn, p, ei: errors.append(f"{p}: {ei[1]}"))
                if not os.path.exists(d):
                    break
                time.sleep(0.5)
            if errors:
                print(f"fsbench: left behind below {d}: {errors[:3]}", file=sys.stderr)
        return round(time.monotonic() - t0, 3)


def fmt(v: float | None) -> str:
    if v is None or math.isnan(v):
        return "-"
    a = abs(v)
    return f"{v:.0f}" if a >= 100 else f"{v:.1f}" if a >= 10 else f"{v:.2f}" if a >= 1 else f"{v:.3f}"


def print_rows(name: str, res: Json) -> None:
    """One table row per metric of a workload."""
    tail = f"{res['elapsed_s']:7.1f} s  cpu {res['machine_cpu_s']:6.1f} s  {'; '.join(res['notes'])}"
    first = True
    for metric, m in res["metrics"].items():
        print(f"{name if first else '':<16} {metric:<14} {fmt(m['value']):>10} {m['unit']:<8} {tail if first else ''}".rstrip())
        first = False
    if res["error"]:
        print(f"{name:<16} ERROR: {res['error']}  ({tail})")
    sys.stdout.flush()


def compare(paths: list[str]) -> None:
    """Print every metric of several result files side by side, with ratios to the first.

    A ratio above 1 always means better than the first file.
    """
    runs = []
    for p in paths:
        with open(p) as f:
            runs.append(json.load(f))
    labels = [r["meta"].get("label") or os.path.basename(p) for r, p in zip(runs, paths, strict=True)]
    scales = {r["meta"].get("scale") for r in runs}
    if len(scales) > 1:
        print(f"warning: different scales: {sorted(scales)}", file=sys.stderr)
    width = max(10, *(len(x) for x in labels))
    print(f"{'workload':<15} {'metric':<12} {'unit':<8}" + f" {labels[0]:>{width}}"
          + "".join(f" {x:>{width}} {'ratio':>7}" for x in labels[1:]))
    seen = []
    for r in runs:
        for w in r["results"]:
            if w not in seen:
                seen.append(w)
    seen.sort(key=lambda w: WORKLOADS.index(w) if w in WORKLOADS else 99)
    for w in seen:
        names = []
        for r in runs:
            for m in r["results"].get(w, {}).get("metrics", {}):
                if m not in names:
                    names.append(m)
        for m in names:
            cells = [r["results"].get(w, {}).get("metrics", {}).get(m) for r in runs]
            spec = next(c for c in cells if c)
            base = cells[0]["value"] if cells[0] else None
            row = f"{w:<15} {m:<12} {spec['unit']:<8} {fmt(base):>{width}}"
            for c in cells[1:]:
                ratio = None
                if c and base and c["value"]:
                    ratio = c["value"] / base if spec["higher_is_better"] else base / c["value"]
                row += f" {fmt(c['value'] if c else None):>{width}} {(fmt(ratio) + 'x') if ratio else '-':>7}"
            print(row)
        for label, r in zip(labels, runs, strict=True):
            err = r["results"].get(w, {}).get("error")
            if err:
                print(f"{w:<15} {label}: ERROR {err}")


def main() -> int:
    ap = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    ap.add_argument("dir", nargs="?", help="a directory on the filesystem to measure")
    ap.add_argument("--workloads", "-w", help="comma-separated names (default: all, in the order listed above)")
    ap.add_argument("--skip", help="comma-separated names to leave out")
    ap.add_argument("--scale", type=float, default=1.0, help="scales all sizes and counts (default 1)")
    ap.add_argument("--direct", type=int, choices=(0, 1), default=1, help="O_DIRECT for rand_* (default 1)")
    ap.add_argument("--time-limit", type=float, default=25, metavar="S", help="limit of each counted loop (default 25)")
    ap.add_argument("--tool-limit", type=float, default=180, metavar="S",
                    help="limit of each program run: fio, tar, git, ... (default 180)")
    ap.add_argument("--remount-cmd", help="shell command that remounts DIR, run wherever caches are to be cold")
    ap.add_argument("--pids-cmd", help="shell command printing pids whose memory is recorded at the end")
    ap.add_argument("--scratch", help="where the tarball is kept during the run (default: the system's temp dir)")
    ap.add_argument("--label", help="name of the system measured, kept in the JSON")
    ap.add_argument("--json", metavar="FILE", help="write the results there")
    ap.add_argument("--list", action="store_true", help="list the workload names")
    ap.add_argument("--verbose", action="store_true", help="print tracebacks of failing workloads")
    ap.add_argument("--compare", nargs="+", metavar="JSON", help="print result files side by side with ratios to the first")
    o = ap.parse_args()

    if o.list:
        print("\n".join(WORKLOADS))
        return 0
    if o.compare:
        if len(o.compare) < 2:
            ap.error("--compare needs at least two files")
        compare(o.compare)
        return 0
    if not o.dir:
        ap.error("a directory is needed")
    if not os.path.isdir(o.dir):
        ap.error(f"{o.dir} is not a directory")
    if not o.scale > 0:
        ap.error("--scale must be above 0")
    o.dir = os.path.abspath(o.dir)
    names = o.workloads.split(",") if o.workloads else list(WORKLOADS)
    skip = o.skip.split(",") if o.skip else []
    for n in names + skip:
        if n not in WORKLOADS:
            ap.error(f"no workload named {n} (see --list)")
    names = [n for n in names if n not in skip]

    st = os.statvfs(o.dir)
    meta: Json = {
        "format": FORMAT, "label": o.label or os.path.basename(o.dir), "scale": o.scale, "direct": o.direct,
        "started": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "load1_at_start": load1(),
        "kernel": platform.release(), "cpus": os.cpu_count(), "python": platform.python_version(),
        "remount": bool(o.remount_cmd), "time_limit_s": o.time_limit, "fs_bsize": st.f_bsize,
    }
    print(f"fsbench {meta['label']}: scale {o.scale:g}, load {meta['load1_at_start']:.2f}, {meta['started']}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    t0, c0 = time.monotonic(), cpu_busy_seconds()
    b = Bench(o)
    results: Json = {}
    rc = 0
    try:
        results = b.run(names)
        if o.pids_cmd:
            r = subprocess.run(o.pids_cmd, shell=True, stdout=subprocess.PIPE, cwd="/", check=False)
            mem = process_memory(r.stdout.decode().split())
            meta["memory"] = mem
            meta["rss_total_mib"] = round(sum(m["rss_kib"] for m in mem) / 1024, 1)
            meta["pss_total_mib"] = round(sum(m["pss_kib"] or m["rss_kib"] for m in mem) / 1024, 1)
            print(f"memory: {len(mem)} processes, RSS {meta['rss_total_mib']} MiB, PSS {meta['pss_total_mib']} MiB")
    except KeyboardInterrupt:
        rc = 130
    finally:
        meta["cleanup_s"] = b.cleanup()
    meta["tree"] = b.tree_stats or None
    meta["total_s"] = round(time.monotonic() - t0, 1)
    meta["machine_cpu_s"] = round(cpu_busy_seconds() - c0, 1)
    print(f"total {meta['total_s']} s (cleanup {meta['cleanup_s']} s), machine cpu {meta['machine_cpu_s']} s")
    if o.json:
        with open(o.json, "w") as f:
            json.dump({"meta": meta, "results": results}, f, indent=1)
            f.write("\n")
    return rc or (1 if any(r["error"] for r in results.values()) else 0)


if __name__ == "__main__":
    sys.exit(main())
