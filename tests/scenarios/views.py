"""Files in a fenced view that change outside it, for callers that the mount sees and for those that it does not."""

import fcntl
import mmap
import multiprocessing
import os
import time
from contextlib import contextmanager

from scenario import expect, in_parallel, main, named_lock, outcome, sized
from unseen import (
    NO_HANDLES,
    container,
    resize,
    send_while_resized,
    spin,
    store_beside_chmod,
    store_in_new_pages,
    touch,
)

NOBODY = 65534


@contextmanager
def views(a, b, command):
    """The same directory in a view of `a`, and in one of a container's mount."""
    with open(named_lock(b, b.name), "r+") as lock, container(b, command, *NO_HANDLES) as (path, _):
        below = f".zabfs/fenced/{b.name}/{lock.read().strip()}/{b.name}"
        yield {"seen": a.parent / below, "unseen": path.parent.parent / below}.items()


def a_store_outlasts_a_starved_chmod(a, b, command):
    with views(a, b, command) as both:
        for name, view in both:
            store_beside_chmod(view / name, b)


def flicker(done):
    """Preempts the starved processes at random points."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    while not done.is_set():
        time.sleep(0.00002)


def stores_outlast_preempted_chmods(a, b):
    """Few chmods are preempted between raising the size and dropping the pages that this adds."""
    done, touches = multiprocessing.Event(), {str(number): multiprocessing.RawValue("q") for number in range(30)}
    with open(named_lock(b, b.name), "r+") as lock:
        view = a.parent / f".zabfs/fenced/{b.name}/{lock.read().strip()}/{b.name}"
        for name in touches:
            (b / name).write_bytes(bytes(mmap.PAGESIZE))
        others = [multiprocessing.Process(target=load, args=(done,), daemon=True) for load in (spin, flicker, flicker)]
        for name, count in touches.items():
            others.append(multiprocessing.Process(target=touch, args=(view / name, done, count), daemon=True))
        for process in others:
            process.start()
        try:
            in_parallel(*((store_in_new_pages, view / name, b / name, count, 150) for name, count in touches.items()))
        finally:
            done.set()
        for process in others:
            process.join()


def a_mapping_writes_only_its_stores_and_follows_locks(a, b, command):
    with views(a, b, command) as both:
        for name, view in both:
            (b / name).write_bytes(b"." * 10_000)
            with open(view / name, "r+b") as here, mmap.mmap(here.fileno(), 0) as pages, open(b / name, "r+b", 0) as there:
                pages[0] = ord("m")
                os.pwrite(there.fileno(), b"w", 1)
                pages.flush()
                expect(os.pread(there.fileno(), 3, 0), b"mw.", f"a page that the {name} mapping and a write changed")
                os.pwrite(there.fileno(), b"x", 2)
                fcntl.flock(here, fcntl.LOCK_EX)
                pages[3] = pages[2]
                fcntl.flock(here, fcntl.LOCK_UN)
                expect(os.pread(there.fileno(), 5, 0), b"mwxx.", f"the {name} mapping's copy under a lock")
                pages[4] = ord("s")
                (view.parents[4] / ".zabfs/sync").read_bytes()
                expect(os.pread(there.fileno(), 1, 4), b"s", f"the {name} mapping's store after a sync")


def sizes_follow(a, b, command):
    with views(a, b, command) as both:
        for name, view in both:
            send_while_resized(view / name, b / name)
            with open(view / name, "ab", buffering=0) as log:
                for size in (3500, 2000, 3501):
                    log.write(b"y")
                    resize(b / name, size)
                    expect(log.seek(0, os.SEEK_END), size, f"the end for the {name} caller")


def permissions_hold_beside_a_writer(a, b, command):
    """Also at the ordinary path. The kernel discards the attributes that a write overtakes."""
    with views(a, b, command) as both:
        for name, view in both:
            for directory in (view, view.parents[4] / b.name):
                with open(directory / name, "ab", buffering=0) as log:
                    change_permissions(directory / name, b / name, log)
                    writer = multiprocessing.Process(target=keep_writing, args=(log,), daemon=True)
                    writer.start()
                    change_permissions(directory / name, b / name, log)
                    writer.kill()
                    writer.join()


def keep_writing(log):
    while True:
        log.write(b"x")


def change_permissions(path, elsewhere, log):
    def open_as_nobody(wanted):
        os.chdir(path.parent)
        os.setuid(NOBODY)
        expect(outcome(os.open, path.name, os.O_RDONLY), wanted, f"an open of {path}")

    steps = [(0o600, 0, "EACCES"), (0o600, NOBODY, "ok"), (0o600, 0, "EACCES"), (0o644, 0, "ok")]
    for mode, owner, wanted in steps * sized(2, 20):
        log.write(b"secret")
        elsewhere.chmod(mode)
        os.chown(elsewhere, owner, 0)
        in_parallel((open_as_nobody, wanted))


def a_new_file_opens_in_another_directory(a, b, command):
    """A mount that could not knock at the creator's directory would refuse that."""
    (b / "other").mkdir()
    with views(a, b, command) as both:
        for name, view in both:
            with open(view / name, "wb"):
                os.link(b / name, b / "other" / name)
                with open(view / "other" / name, "r+b") as found:
                    found.write(b"found")
            expect((b / name).read_bytes(), b"found", f"the {name} caller's write")


if __name__ == "__main__":
    main(globals())
