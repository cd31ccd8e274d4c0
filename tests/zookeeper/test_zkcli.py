"""One session of Apache's zkCli.sh (Debian's package)."""

import os
import re
import subprocess

from support import TIMEOUT

# An event is printed before the answer to a later sync.
SYNC = ("sync /", "Sync is OK")
# Commands, and patterns of what they print.
STEPS = [
    ("create /cli first", "Created /cli"),
    ("create /cli again", "Node already exists: /cli"),
    ("set -v 3 /cli stale", "version No is not valid : /cli"),
    ("get -w /cli", "first"),
    ("set -v 0 /cli second", ""),
    SYNC,
    ("ls -w /cli", r"\[\]"),
    ("create -s /cli/job-", "Created /cli/job-0000000000"),
    SYNC,
    ("get /cli/job-0000000000", "null"),
    ("create -e /cli/mine", "Created /cli/mine"),
    ("create /cli/mine/child", "Ephemerals cannot have children: /cli/mine/child"),
    ("create -c /cli/box", "Created /cli/box"),
    ("create -t 600000 /cli/ttl", "Created /cli/ttl"),
    ("getEphemerals /cli", r"\[/cli/mine\]"),
    ("getAllChildrenNumber /cli", "4"),
    ("stat /cli", r"(.+\n){5}cversion = 4\ndataVersion = 1\n(.+\n){2}dataLength = 6\nnumChildren = 4"),
    ("addWatch -m PERSISTENT_RECURSIVE /cli/box", ""),
    ("create /cli/box/locked text world:anyone:ra", "Created /cli/box/locked"),
    SYNC,
    ("set /cli/box/locked other", "Insufficient permission : /cli/box/locked"),
    ("addauth digest ann:password", ""),
    ("setAcl /cli/box/locked auth::ra", ""),
    ("getAcl /cli/box/locked", r"'digest,'ann:\S{27}=\n: ra"),
    ("delete /cli", "Node not empty: /cli"),
    ("deleteall /cli", ""),
    SYNC,
    ("ls /cli", "Node does not exist: /cli"),
]
EVENTS = [
    ("NodeDataChanged", "/cli"),
    ("NodeChildrenChanged", "/cli"),
    ("NodeCreated", "/cli/box/locked"),
    ("NodeDeleted", "/cli/box/locked"),
    ("NodeDeleted", "/cli/box"),
]


def test_a_session_prints_what_it_does_with_zookeeper():
    script = "".join(f"{command}\n" for command, _ in [SYNC, *STEPS, ("quit", "")])
    output = subprocess.run(
        ["/usr/share/zookeeper/bin/zkCli.sh", "-server", os.environ["ZK_HOSTS"]],
        input=script,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
        check=False,
    ).stdout
    assert re.findall(r"type:(Node\w+) path:(\S+)", output) == EVENTS, output
    lines = output.partition(SYNC[1])[2].splitlines()
    rest = "".join(f"{line}\n" for line in lines if line and not line.startswith(("WATCHER", "WatchedEvent")))
    for command, pattern in STEPS:
        printed = re.match(pattern and f"{pattern}\n", rest)
        assert printed, f"{command} printed {rest[:300]!r}"
        rest = rest[printed.end() :]
