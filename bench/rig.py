"""What bench/streams and bench/scale share: a private network, and what processes have used."""
import os
import subprocess
import sys
import time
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


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def print_table(header: list[str], rows: list[list[str]]) -> None:
    for row in [header, ["---"] * len(header), *rows]:
        print(f"| {' | '.join(row)} |")
