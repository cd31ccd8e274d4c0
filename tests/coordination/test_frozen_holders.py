"""Holders that are frozen past their sessions, and waiters that wait. TEST_DIR/brief is a mount with a session of 2 s."""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path

from helpers import FULL, line_of, wait_for_waiters
from support import TIMEOUT, wait_until

SIZE = 1 << 20


@contextlib.contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_no_stale_byte_lands(a, b, spawn):
    brief = a.parent / "brief"
    for run in range(50 if FULL else 2):
        top = b / f"run-{run}"
        top.mkdir()
        # Programs write through the holder's own mount, which freezes, and through one that goes on.
        files = [top / f"{kind}-{mount.name}" for mount in (brief, a) for kind in ("large", "small")]
        for file in files:
            file.write_bytes(bytes(SIZE if "large" in file.name else 0))
        holder = spawn(f"exec 9<> {brief}/.zabfs/locks/fence; cat <&9; read -r _")
        token = line_of(holder)
        writers = []
        for mount in (brief, a):
            view = mount / f".zabfs/fenced/fence/{token}/{top.name}"
            writers.append(spawn(f"exec shred -n 1000000 {view}/large-{mount.name} 2> /dev/null"))
            writers.append(spawn(f"while echo stale >> {view}/small-{mount.name}; do :; done 2> /dev/null"))
        wait_until(lambda files=files: all(any(file.read_bytes()[:64]) for file in files))
        with contextlib.ExitStack() as stack:
            with frozen(int(os.environ["PID_BRIEF"])):
                stack.enter_context((b / ".zabfs/locks/fence").open("wb"))
                for file in files:
                    with file.open("rb+") as successor:
                        successor.write(b"\1" * max(1, file.stat().st_size))
                wanted = [file.stat().st_size for file in files]
            for writer in writers:
                writer.wait(TIMEOUT)
            assert [file.read_bytes() == b"\1" * size for file, size in zip(files, wanted, strict=True)] == [True] * 4
        holder.communicate(timeout=TIMEOUT)


def test_an_instance_returns_and_a_record_is_handed_on_after_a_session(a, b):
    brief = a.parent / "brief"
    (a / ".zabfs/queues/orphan").write_text("job")
    with (brief / ".zabfs/services/s/i").open("wb", buffering=0) as instance, (brief / ".zabfs/queues/orphan").open() as job:
        instance.write(b"here")
        assert job.read() == "job"
        with frozen(int(os.environ["PID_BRIEF"])):
            assert (b / ".zabfs/queues/orphan").read_text() == "job" and os.listdir(b / ".zabfs/services/s") == []
        wait_until((b / ".zabfs/services/s/i").exists)
        assert (b / ".zabfs/services/s/i").read_text() == "here"


def test_a_signal_ends_a_wait_without_a_leader(a, spawn):
    for path in ("locks/alone", "barriers/alone@2"):
        handler = "signal.signal(signal.SIGALRM, lambda *_: os._exit(7)); signal.alarm(1)"
        script = f"import os, signal; print(flush=True); input(); {handler}; open('{a}/.zabfs/{path}', 'w')"
        waiter = spawn(f'exec python3 -c "{script}"')
        line_of(waiter)
        with contextlib.ExitStack() as servers:
            for pid in os.environ["PID_SERVERS"].split():
                servers.enter_context(frozen(int(pid)))
            waiter.communicate("\n", timeout=TIMEOUT)
        assert waiter.returncode == 7
        (a / ".zabfs/locks/alone").open("wb").close()


def test_a_party_that_was_counted_after_its_signal_passes_at_its_next_attempt(a, b, spawn):
    handler = "signal.signal(signal.SIGUSR1, lambda *_: print('interrupted', flush=True) or input())"
    waiter = spawn(f"""exec python3 -c "import signal; {handler}; input(); open('{a}/.zabfs/barriers/late@2')" """)
    other, waiting = spawn(f": < {b}/.zabfs/barriers/late@2"), os.open(a / ".zabfs/waiting", os.O_RDONLY)
    wait_until(lambda: "late@2" in os.listdir(b / ".zabfs/barriers"))
    with contextlib.ExitStack() as servers:
        for pid in os.environ["PID_SERVERS"].split():
            servers.enter_context(frozen(int(pid)))
        print(file=waiter.stdin, flush=True)
        wait_until(lambda: b"OPEN " in os.pread(waiting, 4096, 0))
        waiter.send_signal(signal.SIGUSR1)
        assert line_of(waiter) == "interrupted"
    os.close(waiting)
    assert other.wait(TIMEOUT) == 0
    waiter.communicate("\n", timeout=TIMEOUT)
    assert waiter.returncode == 0


def processor_share(seconds):
    """What the mounts and the metadata servers use of one processor."""

    def used():
        pids = [pid for name in ("A", "B", "SERVERS") for pid in os.environ[f"PID_{name}"].split()]
        tasks = [task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir()]
        total = 0
        for task in tasks:
            with contextlib.suppress(OSError):
                total += int((task / "schedstat").read_text().split()[0])
        return total / 1e9

    before = used()
    time.sleep(seconds)
    return (used() - before) / seconds


def test_waiters_use_no_processor(a, b):
    count, seconds = (1000, 30) if FULL else (200, 2)
    granted: list[int] = []

    def wait(mount):
        with (mount / ".zabfs/locks/crowd").open("rb+") as lock:
            granted.append(int(lock.read()))

    waiters = [threading.Thread(target=wait, args=[(a, b)[number % 2]]) for number in range(count)]
    with (a / ".zabfs/locks/crowd").open("wb"):
        idle = processor_share(seconds)
        for waiter in waiters:
            waiter.start()
        wait_for_waiters(a, "crowd", count)
        crowded = processor_share(seconds)
    for waiter in waiters:
        waiter.join(TIMEOUT)
    print(f"{idle:.2%} of a processor without waiters, {crowded:.2%} with {count}")
    assert len(granted) == count and granted == sorted(set(granted))
    assert crowded < idle + (0.01 if FULL else 0.15)
