"""What follows when data servers refuse buffered writes. The first mount has cache=full."""

import contextlib
import os
import signal

from caching import frozen
from deferral import prepared
from outages import zabfs
from scenario import TIMEOUT, Actor, expect, main, outcome, wait_until

BLOCK = b"x" * 100_000


def write_and_go_on(directory):
    names = ("repeats", "resumes", "extends", "appends", "removed", "idle")
    flags = os.O_WRONLY | os.O_CREAT
    files = {name: os.open(directory / name, flags | (os.O_APPEND if name == "appends" else 0)) for name in names}
    for fd in files.values():
        os.write(fd, BLOCK)
        os.fsync(fd)
    yield
    yield [os.write(fd, BLOCK) for fd in [*files.values()] * 2]
    for name in names:
        wait_until(f"{name} has lost bytes", lambda name=name: (directory / name).stat().st_size < 3 * len(BLOCK))
    yield
    expect([outcome(os.write, files["repeats"], BLOCK) for _ in range(3)], ["ENOSPC"] * 3, "writes behind the loss")
    expect([outcome(os.write, files["appends"], BLOCK) for _ in range(2)], ["ENOSPC", "ok"], "appends")
    expect(outcome(os.ftruncate, files["extends"], 10 * len(BLOCK)), "ENOSPC", "an extension")
    expect(outcome(os.posix_fallocate, files["extends"], 0, 10 * len(BLOCK)), "ENOSPC", "an allocation")
    expect(outcome(os.ftruncate, files["extends"], 10), "ok", "a truncation")
    expect(outcome(os.write, files["resumes"], BLOCK), "ENOSPC", "the next write")
    os.lseek(files["resumes"], 0, os.SEEK_END)
    expect([outcome(os.write, files["resumes"], BLOCK) for _ in range(2)], ["ok"] * 2, "writes at the file's end")
    os.unlink(directory / "removed")
    yield "done"


def refused_writes_leave_no_gap_and_hold_up_no_unmount(a, b, mount, data_server, command):
    def set_ratios(nearfull, full):
        return f'"$0" data set-nearfull-ratio {nearfull} --dir "$1" && "$0" data set-full-ratio {full} --dir "$1"'

    probe = 'while head -c 100000 /dev/zero > "$2"; do sleep 0.1; done'
    filler = prepared("sh", "-c", f"{set_ratios(0.01, 0.02)} && {probe}", *command.split(","), b.parent / "probe")
    (a / "d").mkdir()
    writer = Actor(write_and_go_on, a / "d")
    writer.step()
    # The second writes wait in the mount behind the first ones, until the cluster is full.
    with contextlib.ExitStack() as stack:
        with frozen(data_server):
            writer.step()
            stack.enter_context(frozen(mount))
        filler.communicate("\n", TIMEOUT)
    writer.step()
    for line in ("data set-full-ratio 0.95", "data set-nearfull-ratio 0.85"):
        expect(zabfs(command, *line.split()).returncode, 0, line)
    wait_until("there is space", lambda: outcome((b.parent / "probe").write_bytes, BLOCK) == "ok")
    expect(writer.step(), "done", "the writer's last step")
    for path in (b / "d").iterdir():
        expect(path.read_bytes().strip(b"x"), b"", f"what was never written to {path.name}")

    busy = zabfs(command, "umount", a.parent)
    lost = [line for line in busy.stderr.splitlines() if line.startswith("zabfs: lost: ")]
    expect(len(lost) == 1 and f"{a.name}/d/idle: No space left" in lost[0], True, f"the losses in {busy.stderr}")
    expect("is in use" in busy.stderr, True, f"the cause in {busy.stderr}")
    os.kill(writer.pid, signal.SIGKILL)
    os.waitpid(writer.pid, 0)
    ended = zabfs(command, "umount", a.parent)
    expect((ended.returncode, ended.stderr), (0, ""), "the result of umount")


if __name__ == "__main__":
    main(globals())
