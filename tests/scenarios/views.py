"""Files in a fenced view that change outside it, for callers that the mount sees and for those that it does not."""

import os
from contextlib import contextmanager

from scenario import expect, in_parallel, main, named_lock, outcome
from unseen import NO_HANDLES, container, resize, send_while_resized, store_beside_chmod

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


def sizes_follow(a, b, command):
    with views(a, b, command) as both:
        for name, view in both:
            send_while_resized(view / name, b / name)
            with open(view / name, "ab", buffering=0) as log:
                for size in (3500, 2000, 3501):
                    log.write(b"y")
                    resize(b / name, size)
                    expect(log.seek(0, os.SEEK_END), size, f"the end for the {name} caller")


def a_mode_holds_after_the_views_own_write(a, b, command):
    def open_as_nobody(view, name, wanted):
        os.chdir(view)
        os.setuid(NOBODY)
        expect(outcome(os.open, name, os.O_RDONLY), wanted, f"an open by the {name} caller")

    with views(a, b, command) as both:
        for name, view in both:
            with open(view / name, "ab", buffering=0) as log:
                for mode, wanted in ((0o600, "EACCES"), (0o644, "ok")):
                    log.write(b"secret")
                    (b / name).chmod(mode)
                    in_parallel((open_as_nobody, view, name, wanted))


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
