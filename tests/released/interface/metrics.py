"""The metrics of every role, and ZooKeeper's four-letter words."""

import json
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

from binary import Binary, eventually, running

METRICS_PORTS = {"metadata server": [9101, 9102, 9103], "data server": [9201, 9202, 9203, 9204], "mount": [9300]}
# These appear only after their event.
LATE_METRICS = [
    "zabfs_mount_cache_hits_total{",
    "zabfs_zab_follower_lag_transactions{",
    "zabfs_data_errors_total{",
    "zabfs_cluster_cold_spare_disks{",
    "zabfs_cluster_quota_used_ratio{",
]

CSI_PORT = 9500
# The controller has its metrics before it reaches the API server, and nothing listens on this port.
KUBECONFIG = {
    "current-context": "none",
    "contexts": [{"name": "none", "context": {"cluster": "none", "user": "none"}}],
    "clusters": [{"name": "none", "cluster": {"server": "http://127.0.0.1:9501"}}],
    "users": [{"name": "none", "user": {}}],
}


def scrape(ports: list[int]) -> str:
    texts = []
    for port in ports:
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
            texts.append(response.read().decode())
    return "".join(texts)


def metric_facts(role: str, text: str) -> Iterator[str]:
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
        yield f"metric of a {role}: {name} is a {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\} \S+$", text, re.MULTILINE):
        for label in re.findall(r'(\w+)="(?:[^"\\]|\\.)*"', labels):
            yield f"metric of a {role}: {name} has the label {label}"


def servers_and_mounts(zabfs: Binary, mountpoint: Path, other: Path) -> Iterator[str]:
    (mountpoint / "measured").write_bytes(bytes(range(256)) * 20_000)
    # Full data servers refuse writes, which count as errors.
    zabfs.run("data", "set-nearfull-ratio", "0.001")
    zabfs.run("data", "set-full-ratio", "0.002")

    def provoke() -> dict[str, str]:
        with suppress(OSError), (mountpoint / "measured").open("ab") as file:
            file.write(bytes(range(256)) * 1_000)
        for place in (mountpoint, mountpoint, other):
            (place / "measured").stat()
        return {role: scrape(ports) for role, ports in METRICS_PORTS.items()}

    def has_late_ones(texts: dict[str, str]) -> bool:
        return all(any(name in text for text in texts.values()) for name in LATE_METRICS)

    for role, text in eventually("metrics", provoke, has_late_ones).items():
        yield from metric_facts(role, text)


def four_letter_words() -> Iterator[str]:
    for word in ("ruok", "srvr", "stat", "mntr", "isro", "conf", "cons", "wchs", "envi"):
        answers = ""
        for port in (2181, 2182, 2183):
            with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
                connection.sendall(word.encode())
                answers += connection.makefile().read()
        if answers:
            yield f"ZooKeeper's word {word}: is answered"
        if word == "mntr":
            yield from (f"ZooKeeper's word mntr: has {key}" for key in re.findall(r"^(\w+)\t", answers, re.MULTILINE))


def gateway_metrics(zabfs: Binary, line: str, client: list[str]) -> Iterator[str]:
    with running(zabfs, zabfs.path, *line.split(), "--metrics-listen", "9400"):
        eventually(line, lambda: subprocess.run(client, capture_output=True, check=False), lambda ran: not ran.returncode)
        text = eventually(line, lambda: scrape([9400]), lambda text: "_request_duration_seconds_count{" in text)
        yield from metric_facts("gateway", text)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def csi_metrics(csi: Binary, scratch: Path) -> Iterator[str]:
    (scratch / "kubeconfig").write_text(json.dumps(KUBECONFIG))
    csi.environment["KUBECONFIG"] = str(scratch / "kubeconfig")
    common = ["--servers=127.0.0.1:9501", f"--identity={csi.environment['ZABFS_DIR']}/admin/tls", f"--http-port={CSI_PORT}"]
    # gRPC's frame of an empty request, which is refused and counted.
    call = ["curl", "--http2-prior-knowledge", "--unix-socket", f"{scratch}/csi/csi.sock", "--data-binary", "@-"]
    call += ["--noproxy", "*", "-H", "content-type: application/grpc", "http://localhost/csi.v1.Node/NodeStageVolume"]

    def scraped() -> str:
        subprocess.run(call, input=bytes(5), capture_output=True, check=False)
        return scrape([CSI_PORT]) if is_listening(CSI_PORT) else ""

    for role, flags, last in [
        ("controller", ["--name=one"], "zabfs_csi_failing_objects"),
        ("node", ["--node=one", "--no-kubernetes", f"--dir={scratch}/csi"], "zabfs_csi_operations_total{"),
    ]:
        with running(csi, csi.path, role, *flags, *common):
            yield from metric_facts(f"CSI {role}", eventually(role, scraped, re.compile(re.escape(last)).search))


def describe(zabfs: Binary, csi: Binary, scratch: Path) -> Iterator[str]:
    """Needs the files that `outputs` makes, and leaves the cluster full."""
    yield from four_letter_words()
    yield from gateway_metrics(zabfs, "s3", ["curl", "--noproxy", "*", "http://127.0.0.1:9000/"])
    yield from gateway_metrics(zabfs, "nbd /kept/image", ["qemu-io", "-f", "raw", "-c", "read 0 512", "nbd://127.0.0.1"])
    yield from csi_metrics(csi, scratch)
    zabfs.run("quota", "set", "/cold", "--bytes", "1G")
    (scratch / "other").mkdir()
    with zabfs.mounted(scratch, "metrics_listen=9300") as mountpoint, zabfs.mounted(scratch / "other", "rw") as other:
        yield from servers_and_mounts(zabfs, mountpoint, other)
