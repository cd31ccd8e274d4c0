"""Mount options, special files and extended attributes."""

import os
from collections.abc import Iterator
from pathlib import Path

from binary import Binary

# One mount per line. Later options win, so the second line also shows that each option undoes its opposite.
OPTIONS = [
    "ro,nosuid,nodev,noexec,noallow_other",
    "ro,nosuid,nodev,noexec,noallow_other,rw,suid,dev,exec,allow_other",
    "timeout=60,session_timeout=20,read_ahead=256,subtree=/directory",
    "timeout=0,defaults,_netdev,nofail,auto,noauto,user,nouser,users,x-systemd.automount",
    "relatime,noatime,nodiratime,strictatime,async",
    "cache=strict,memory=64M,nokernel_cache,network_threads=1,fsname=named,sync,dirsync",
    "cache=full,memory=64,kernel_cache,metrics_listen=9301,timeout=1m,session_timeout=20s,read_ahead=1M",
    "relatime,lazytime,nosymfollow,default_permissions,subtype=zabfs",
    "bootwait,nobootwait,nousers,owner,noowner,group,nogroup,user=a,comment=b,helper=c,uhelper=d",
    "silent,loud,iversion,noiversion,nomand,nonempty,nolazytime,symfollow",
    "errors=continue,nofuseblk,bg",
    "errors=remount-ro,rescue_dir={scratch}/rescue,fuseblk,fg",
    "cache=full,write_through,nosnapdir",
    "subtree=/kept,private_names",
    "subtree=/kept/.snap/one",
    "subtree=/kept,exclusive,holder=job,write_through=always,async_dio",
    "nowrite_through,noasync_dio",
]
KERNEL_FLAGS = ["ro", "nosuid", "nodev", "noexec", "allow_other", "sync", "dirsync", "lazytime", "nosymfollow", "relatime"]


def describe(zabfs: Binary, scratch: Path) -> Iterator[str]:
    """Needs the directories that `outputs` makes."""
    for options in OPTIONS:
        with zabfs.mounted(scratch, options.format(scratch=scratch)) as mountpoint:
            rows = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
            _, _, kind, flags, *_ = next(row for row in rows if row[1] == str(mountpoint))
            shown = [flag for flag in KERNEL_FLAGS if flag in flags.split(",")]
            yield f"mount -o {options}: kernel flags {shown}, root has {sorted(os.listdir(mountpoint))}"
            yield f"mount -o {options}: type {kind}"
    with zabfs.mounted(scratch, "rw") as mountpoint:
        yield from (f"special file: .zabfs/{name}" for name in os.listdir(mountpoint / ".zabfs"))
        if (mountpoint / "kept/.snap/one/old").exists():
            yield "special directory: .snap"
        for name in ("zabfs.rbytes", "zabfs.rfiles", "zabfs.rsubdirs", "zabfs.pool"):
            if os.getxattr(mountpoint, name):
                yield f"extended attribute: {name}"
