"""Pages that a running program has changed through a mapping, and never syncs."""

import mmap
import os
from pathlib import Path

from caching import frozen
from deferral import sync
from endings import mounted, saved
from scenario import Actor, expect, main, outcome, wait_until


def store(path):
    pages = mmap.mmap(os.open(path, os.O_RDWR), 0)
    for word in (b"one", b"two", b"end"):
        pages[:3] = word
        yield


def are_written_by_sync_ack_and_sigterm(_, b, command):
    (b / "file").write_bytes(b"x" * 100_000)
    (b.parent / ".zabfs/queues/pages").write_text("job")
    with mounted(b, command) as (process, a):
        program = Actor(store, a / "file")
        program.step()
        sync(a)
        expect((b / "file").read_bytes()[:3], b"one", "the file after a sync")
        with open(a.parent / ".zabfs/work/pages", "r+b", buffering=0) as work:
            expect(work.read(3), b"job", "the record")
            program.step()
            work.write(b"ack")
            expect((b / "file").read_bytes()[:3], b"two", "the file after an acknowledgement")
        program.step()
        process.terminate()
        expect((process.wait(60), (b / "file").read_bytes()[:3]), (0, b"end"), "the mount's exit status, and the file")
    program.stop()


def fail_the_exit_status_if_no_server_takes_them(_, b, command, data_server):
    (b / "file").write_bytes(b"x" * 100_000)
    with mounted(b, command) as (process, a):
        program = Actor(store, a / "file")
        program.step()
        directory = os.open(a, os.O_PATH)
        with frozen(data_server):
            process.terminate()
            wait_until("the pages are saved", lambda: saved(b, command))
            copies = Path(saved(b, command)[0]["path"], "parts").rglob("*")
            expect([copy.read_bytes()[:4] for copy in copies if copy.is_file()], [b"onex"], "the saved pages")
            wait_until("the mount gives up", lambda: outcome(os.fstatvfs, directory) == "ENOTCONN")
        expect(process.wait(60), 1, "the mount's exit status")
    program.stop()


if __name__ == "__main__":
    main(globals())
