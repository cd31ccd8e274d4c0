"""A node plugin and a mounter without Kubernetes, in the environment of `tests/zookeeper`. CSI_BIN is the driver."""

import contextlib
import http.client
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import grpc
from support import TIMEOUT, wait_until

MESSAGES, SERVICES = grpc.protos_and_services("csi.proto")
MANY_WRITERS = {"mount": {}, "access_mode": {"value": 5}}
ONE_POD, ONE_NODE = ({"mount": {}, "access_mode": {"value": mode}} for mode in (6, 7))
# The test has a network namespace of its own.
PORT = 9703


def mountpoints(below: Path) -> list[str]:
    fields = (line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines())
    return [point for point in fields if point.startswith(f"{below}/")]


def children(process: subprocess.Popen[bytes]) -> list[int]:
    lists = Path(f"/proc/{process.pid}/task").glob("*/children")
    return [int(pid) for file in lists for pid in file.read_text().split()]


class Node:
    def __init__(self, home: Path, servers: str, identity: Path, number: int = 1) -> None:
        self.port = PORT + number
        self.home, self.dir, self.log = home, home / "plugins/csi", home / "log"
        self.flags = [f"--node=n{number}", "--no-kubernetes", f"--servers={servers}", f"--identity={identity}"]
        self.staged: dict[str, dict[str, Any]] = {}
        self.dir.parent.mkdir(parents=True)
        self.start_mounter()
        self.start_plugin()

    def spawn(self, command: str, socket: str, *flags: str) -> subprocess.Popen[bytes]:
        (self.dir / socket).unlink(missing_ok=True)
        with self.log.open("a") as log:
            process = subprocess.Popen([os.environ["CSI_BIN"], command, f"--dir={self.dir}", *flags], stderr=log)
        wait_until(lambda: (self.dir / socket).exists() or process.poll() is not None)
        assert process.poll() is None, self.log.read_text()
        return process

    def start_mounter(self, uid: str = "") -> None:
        flags = [f"--zabfs={os.environ['ZABFS_BIN']}", f"--rescue-dir={self.home}/rescue"]
        flags += [f"--pod-uid={uid}"] if uid else []
        self.mounter = self.spawn("mounter", f"m-{uid}.sock" if uid else "mounter.sock", *flags)

    def start_plugin(self) -> None:
        self.plugin = self.spawn("node", "csi.sock", f"--http-port={self.port}", *self.flags)
        # kubelet registers a plugin with this authority, which is no valid one.
        options = [("grpc.default_authority", f"{self.dir}/csi.sock"), ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.insecure_channel(f"unix://{self.dir}/csi.sock", options)
        self.calls = SERVICES.NodeStub(self.channel)

    def kill_mounter(self) -> None:
        """As the end of its container does."""
        mounts = children(self.mounter)
        self.mounter.kill()
        self.mounter.wait()
        for pid in mounts:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        self.plugin.kill()
        self.plugin.wait()
        if self.mounter.poll() is None:
            self.kill_mounter()
        for point in mountpoints(self.home):
            subprocess.run(["umount", "-cil", point], check=False)

    def metrics(self) -> list[str]:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode().splitlines()

    def staging(self, volume: str) -> str:
        path = self.home / "staging" / volume.encode().hex()[-100:]
        path.mkdir(parents=True, exist_ok=True)
        return str(path)

    def common(self, volume: str) -> dict[str, Any]:
        return {"volume_id": volume, "staging_target_path": self.staging(volume), "volume_capability": MANY_WRITERS}

    def stage(self, volume: str, **fields: Any) -> None:
        self.calls.NodeStageVolume(MESSAGES.Stage(**self.common(volume) | fields), TIMEOUT, wait_for_ready=True)
        self.staged[volume] = {key: fields[key] for key in ("volume_context", "volume_capability") if key in fields}

    def publish(self, volume: str, pod: str, **fields: Any) -> Path:
        own = {"target_path": str(self.home / pod)} | self.staged.get(volume, {})
        request = MESSAGES.Publish(**self.common(volume) | own | fields)
        self.calls.NodePublishVolume(request, TIMEOUT, wait_for_ready=True)
        return self.home / pod

    def at(self, call: str, volume: str, path: str | Path) -> Any:
        request = MESSAGES.VolumeAt(volume_id=volume, path=str(path))
        return getattr(self.calls, call)(request, TIMEOUT, wait_for_ready=True)

    def unpublish(self, volume: str, pod: str) -> None:
        self.at("NodeUnpublishVolume", volume, self.home / pod)

    def unstage(self, volume: str) -> None:
        self.at("NodeUnstageVolume", volume, self.staging(volume))

    def stats(self, volume: str, pod: str) -> Any:
        return self.at("NodeGetVolumeStats", volume, self.home / pod)
