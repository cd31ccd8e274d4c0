"""What the benchmarks share: a private network, clusters, and what processes have used."""
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
CLUSTER = os.environ.get("ZABFS_CLUSTER", str(HERE.parent / "scripts" / "cluster"))


def run(*command: object) -> str:
    """Returns a command's output, or exits with its error."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(words)} failed: {done.stderr[-2000:]}")
    return done.stdout


def enter_private_network(mtu: int) -> None:
    """Restarts this program in a network namespace of its own, which has only a loopback interface."""
    if os.geteuid() != 0:
        sys.exit("run this as root: it mounts, and makes a network namespace")
    if not os.environ.get("BENCH_OWN_NETWORK"):
        # Builds what is missing, which may need the network.
        subprocess.run([CLUSTER, "help"], stdout=subprocess.DEVNULL, check=True)
        os.environ["BENCH_OWN_NETWORK"] = "yes"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    run("ip", "link", "set", "lo", "up", "mtu", mtu)


def keep_processors_awake() -> None:
    """Keeps idle processors out of deep sleep until this program ends. zabfs does that for itself; its peers get the same."""
    with contextlib.suppress(FileNotFoundError):
        os.write(os.open("/dev/cpu_dma_latency", os.O_WRONLY), bytes(4))


def processes(cluster: Path) -> dict[str, list[int]]:
    """Process ids by role: leader, follower, data and mount."""
    roles: dict[str, list[int]] = {}
    for line in run(CLUSTER, "pids", cluster).splitlines():
        role, _, pid, *mark = line.split()
        if role == "metadata":
            role = "leader" if mark else "follower"
        roles.setdefault(role, []).append(int(pid))
    return roles


def cpu_seconds(pid: int) -> float:
    """User and system time of all threads."""
    # The id that clock_getcpuclockid(3) gives, which Python lacks.
    return time.clock_gettime((~pid << 3) | 2)


def thread_seconds(pid: int) -> dict[int, float]:
    """CPU time by thread."""
    seconds = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            seconds[int(task.name)] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return seconds


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def print_table(header: list[str], rows: list[list[str]]) -> None:
    for row in [header, ["---"] * len(header), *rows]:
        print(f"| {' | '.join(row)} |")


@contextlib.contextmanager
def started(*flags: object, copy_of: Path | None = None) -> Iterator[Path]:
    """A new directory, with a running cluster in `c`. The flags are those of `scripts/cluster up`."""
    work = Path(tempfile.mkdtemp(prefix="zabfs-bench-", dir="/var/tmp"))
    try:
        if copy_of:
            run("cp", "-a", copy_of, work / "c")
        run(CLUSTER, "up", work / "c", *flags)
        yield work
    finally:
        run(CLUSTER, "down", work / "c")
        run("rm", "-rf", "--one-file-system", work)


@contextlib.contextmanager
def mounted(work: Path, options: str) -> Iterator[Path]:
    """A new mount of the cluster that `started` has made."""
    mountpoint = Path(tempfile.mkdtemp(prefix="mnt-", dir=work))
    run(CLUSTER, "mount", work / "c", mountpoint, "-o", options)
    yield mountpoint
    run(CLUSTER, "umount", work / "c", mountpoint)
