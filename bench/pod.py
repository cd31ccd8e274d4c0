"""Times the creation of small files in a pod and on a plain mount. `bench/pod` runs it."""

import base64
import os
import re
import statistics

from lab import LAB, bring_up, claim, get, helm, inside, lab, pod, settle, shell, start

FILES, ROUNDS = 3000, 7
CREATE = f"mkdir $1; cd $1; n=0; while [ $n -lt {FILES} ]; do n=$((n + 1)); echo $n > $n; done; cat $2/.zabfs/sync"


def timed(mountpoint: str, name: str) -> str:
    return f"cat /proc/uptime; busybox sh -ec '{CREATE}' sh {mountpoint}/{name} {mountpoint}; cat /proc/uptime"


def seconds(output: str) -> float:
    began, ended = (float(text) for text in re.findall(r"^([\d.]+) ", output, re.MULTILINE))
    return ended - began


def mount_plainly(volume: str) -> None:
    servers = ",".join(f"zabfs-server-{number}.zabfs-server.zabfs.svc.cluster.local:7101" for number in range(3))
    (LAB / "tls").mkdir()
    for name, encoded in get("-n", "zabfs", "secret", "zabfs-node")["data"].items():
        (LAB / "tls" / name).write_bytes(base64.b64decode(encoded))
    flags = f"--metadata {servers} --identity {LAB}/tls -o subtree=/volumes/{volume},rescue_dir=/var/lib/rescue"
    shell(f"mkdir -p /run/plain; {os.environ['ZABFS_BIN']} mount {flags} /run/plain", "node1")


def measure() -> None:
    helm("install", "--create-namespace", "--wait", "--wait-for-jobs")
    settle()
    # Without a request, the kernel gives the pod 1/512 of the weight that the node's own processes have.
    weighted = pod("timed", "timed", "node1")
    weighted["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "1"}}
    start(claim("timed"), weighted)
    mount_plainly(get("pvc", "timed")["spec"]["volumeName"])
    in_pod, plain = [], []
    for number in range(ROUNDS):
        in_pod.append(seconds(inside("timed", timed("/data", f"pod-{number}"))))
        plain.append(seconds(shell(timed("/run/plain", f"plain-{number}"), "node1")))
    shell(f"{os.environ['ZABFS_BIN']} umount /run/plain", "node1")
    for place, times in (("in a pod", in_pod), ("on a plain mount", plain)):
        print(f"{FILES} files {place}: {min(times):.2f} s at best, median {statistics.median(times):.2f} s")


try:
    bring_up()
    measure()
finally:
    lab("down")
