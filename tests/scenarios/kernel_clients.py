"""The kernel's clients of NBD, NFS and SMB. These change the whole machine, so they are for the guest of scripts/kernel-lab."""

import fcntl
import json
import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

import scenario
from scenario import expect, main, outcome, wait_until

scenario.TIMEOUT = 240
# As in contrib/exports.
ADDRESS, EXPORT = "192.0.2.100", Path("/mnt/export/projects")
UNIT = "zabfs-export.service"


def sh(script):
    done = subprocess.run(["bash", "-ec", script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise AssertionError(f"{script}: {done.stdout}")
    return done.stdout


def listens(host, port):
    with socket.socket() as client:
        client.settimeout(5)
        return client.connect_ex((host, port)) == 0


def ext4_on_nbd_outlasts_its_server(a, b, manual):
    def serve():
        server = subprocess.Popen(["zabfs", "nbd", a / "vm.img", "--name", "lab"], stderr=subprocess.DEVNULL)
        wait_until("the server listens", lambda: listens("127.0.0.1", 10809))
        return server

    sh(f"truncate -s 32M {a}/vm.img; mkdir /mnt/disk")
    server, wanted = serve(), [os.urandom(300_000) for _ in range(2)]
    attach = Path(manual).read_text().partition("## A disk on this machine")[2].split("```")[1]
    subprocess.run(["bash", "-ec", attach], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
    sh("mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt/disk")
    Path("/mnt/disk/0").write_bytes(wanted[0])
    sh("sync -f /mnt/disk")
    server.terminate()
    server.wait()
    Path("/mnt/disk/1").write_bytes(wanted[1])
    syncing = subprocess.Popen(["sync", "-f", "/mnt/disk"])
    server = serve()
    expect(syncing.wait(), 0, "a sync while the server restarts")
    sh("umount /mnt/disk; qemu-nbd -d /dev/nbd0")
    server.terminate()
    server.wait()
    sh(f"e2fsck -fn {b}/vm.img; debugfs -R 'dump 0 /tmp/0' {b}/vm.img; debugfs -R 'dump 1 /tmp/1' {b}/vm.img")
    expect([Path(f"/tmp/{number}").read_bytes() for number in range(2)] == wanted, True, "the files are in the image")


def install(contrib):
    """The steps of docs/use/EXPORTS.md."""
    shutil.copytree(f"{contrib}/exports", "/usr/local/share/zabfs/exports")
    shutil.copy(f"{contrib}/systemd/{UNIT}", "/etc/systemd/system")
    sh("""cd /usr/local/share/zabfs/exports
        install -D -m 644 zabfs.exports /etc/exports.d/zabfs.exports
        install -D -m 644 nfs.conf /etc/nfs.conf.d/zabfs.conf
        cat smb.conf >> /etc/samba/smb.conf
        cp zabfs-export /etc/default/
        systemctl daemon-reload""")


def export_warnings():
    findings = json.loads(subprocess.run(["zabfs", "doctor", "--json"], capture_output=True, check=False).stdout)
    found = [finding for finding in findings if finding["check"] == "export"]
    expect(len(found) >= 2, True, f"doctor knows both exports: {found}")
    return [finding["cure"] for finding in found if finding["level"] != "ok"]


def has_address():
    return ADDRESS in sh("ip -o address")


def is_served():
    return has_address() and listens(ADDRESS, 2049) and listens(ADDRESS, 445)


def contents_agree(client, mount):
    for round_, size in enumerate((5, 5, 300_000, 70_000)):
        for writer, reader in ((mount, client), (client, mount)):
            wanted = os.urandom(size)
            (writer / client.name).write_bytes(wanted)
            for _ in range(3):
                expect((reader / client.name).read_bytes() == wanted, True, f"round {round_}, read in {reader}")


def locks_agree(client, mount):
    with open(client / client.name, "r+b") as here, open(mount / client.name, "r+b") as there:
        for holder, other in ((there, here), (here, there)):
            fcntl.lockf(holder, fcntl.LOCK_EX, 10)
            refusal = outcome(fcntl.lockf, other, fcntl.LOCK_EX | fcntl.LOCK_NB, 10)
            expect(refusal in ("EAGAIN", "EACCES"), True, f"a second lock in {other.name}: {refusal}")
            fcntl.lockf(holder, fcntl.LOCK_UN, 10)


def previous_versions_are_shown(mount):
    sh(f"mkdir {mount}/below; echo old > {mount}/below/file; zabfs snapshot create /projects hourly-2026-03-01T14")
    (mount / "below/file").write_text("new")
    shown = sh(f"smbclient //{ADDRESS}/projects -U root%secret -c 'allinfo below/file; get @GMT-2026.03.01-14.00.00/below/file /tmp/old'")
    expect(("\n@GMT-2026.03.01-14.00.00" in shown, Path("/tmp/old").read_text()), (True, "old\n"), shown)


def nfs_and_samba_agree_with_mounts(_, b, contrib):
    mount, nfs, smb = b.parent / "projects", Path("/mnt/nfs"), Path("/mnt/smb")
    sh(f"mkdir -m 777 {EXPORT} {nfs} {smb}; printf 'secret\\nsecret\\n' | smbpasswd -sa root")
    os.umask(0)
    install(contrib)
    expect(len(export_warnings()), 1, "warnings while the kernel grants leases")

    def compete():
        """Another machine wants to serve."""
        return subprocess.Popen(["zabfs", "elect", "export", "--value", "rival", "--", "sleep", "infinity"])

    def leader():
        return (b.parent / ".zabfs/elections/export").read_text().strip()

    rival = compete()
    wait_until("the rival leads", lambda: outcome(leader) == "ok" and leader() == "rival")
    sh(f"systemctl start {UNIT}")
    expect(has_address(), False, "whether a standby has the address")
    rival.terminate()
    wait_until("the unit serves", is_served)
    expect(export_warnings(), [], "warnings with the unit's settings")
    sh(f"mount -t nfs -o vers=4.2 {ADDRESS}:{EXPORT} {nfs}; mount -t cifs -o user=root,password=secret,actimeo=0 //{ADDRESS}/projects {smb}")
    for client in (nfs, smb):
        (mount / client.name).touch()
        contents_agree(client, mount)
        locks_agree(client, mount)
    previous_versions_are_shown(mount)

    with open(nfs / "kept", "wb", buffering=0) as kept:
        kept.write(b"before, ")
        os.fsync(kept.fileno())
        rival = compete()
        (b.parent / ".zabfs/elections/export").unlink()
        wait_until("the unit has given way", lambda: not has_address() and not listens("127.0.0.1", 2049))
        wait_until("the rival leads", lambda: leader() == "rival")
        sh("zabfs umount /mnt/export; zabfs mount /mnt/export -o cache=strict,session_timeout=60")
        rival.terminate()
        wait_until("the unit serves again", is_served)
        began = time.monotonic()
        kept.write(b"after")
        os.fsync(kept.fileno())
        print(f"the NFS client went on after {time.monotonic() - began:.0f} s")
    expect((mount / "kept").read_bytes(), b"before, after", "a file that was open while the service moved")
    wait_until("the SMB client is back", lambda: outcome((smb / "kept").read_bytes) == "ok")


if __name__ == "__main__":
    main(globals())
