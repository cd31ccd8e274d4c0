"""Guests that move between NBD servers."""

import json
import os
import random
import signal

import nbd
import pytest
from gateway import FULL, MIB
from support import wait_until, zabfs
from test_nbd import connect, image, is_locked

__all__ = ["image"]
BLOCK = 4096


def stall(server, evicts=True):
    """Evicting its session spares the wait for the timeout."""
    server.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, server.process.pid, os.WSTOPPED)
    for session in json.loads(zabfs("session", "list", "--json")):
        if evicts and session["info"]["pid"] == server.process.pid:
            zabfs("session", "evict", str(session["session"]))


def write_blindly(guest, data):
    return guest.aio_pwrite(nbd.Buffer.from_bytearray(bytearray(data)), 0)


def test_a_guest_moves_fifty_times(start, image):
    servers, rng = [start("nbd", image, "--name", "a"), start("nbd", image)], random.Random(1)
    guest, model = connect(servers[0].url), bytearray(MIB)
    for move in range(1, 51):
        old, new = servers
        for offset in (0, move * BLOCK):
            model[offset : offset + BLOCK] = data = bytes([move]) * BLOCK
            guest.pwrite(data, offset)
        guest.flush()
        way = rng.choice(["leaves", "stalls", "restarts"])
        if way == "leaves":
            guest.shutdown()
        else:
            stall(old, evicts=not FULL)
            write_blindly(guest, b"fenced")
            # The lock is free again when the old server goes on.
            connect(new.url).shutdown()
            wait_until(lambda: not is_locked(image))
            if way == "restarts":
                old.kill()
                old.start()
            old.process.send_signal(signal.SIGCONT)
            with pytest.raises(nbd.Error):
                guest.flush()
            with pytest.raises(nbd.Error):
                connect(old.url)
            zabfs("nbd", "--unfence", image)
        guest = connect(new.url)
        assert guest.pread(MIB, 0) == model, (move, way)
        servers.reverse()


def test_a_lost_lock_is_taken_again_unless_the_image_was_written(start, image):
    server = start("nbd", image)
    guest = connect(server.url)
    guest.pwrite(bytes(MIB), 0)
    stall(server)
    cookie = write_blindly(guest, b"guest")
    assert image.read_bytes()[:5] == bytes(5)
    server.process.send_signal(signal.SIGCONT)
    while not guest.aio_command_completed(cookie):
        guest.poll(-1)
    guest.flush()
    assert image.read_bytes()[:5] == b"guest" and is_locked(image)
    stall(server)
    with image.open("r+b") as file:
        file.write(b"mount")
    server.process.send_signal(signal.SIGCONT)
    with pytest.raises(nbd.Error):
        guest.pwrite(b"late!", 0)
    assert image.read_bytes()[:5] == b"mount"


def test_a_replaced_image_fails_its_flushes(start, image):
    server, other = start("nbd", image), image.with_name("other")
    guest = connect(server.url)
    guest.pwrite(b"old", 0)
    other.write_bytes(b"new" * BLOCK)
    other.rename(image)
    for call in (guest.flush, lambda: connect(server.url)):
        with pytest.raises(nbd.Error):
            call()
    zabfs("nbd", "--unfence", image)
    assert connect(server.url).pread(3, 0) == b"new"


def test_zeros_keep_their_space_and_a_shrunk_image_its_size(start, image):
    guest = connect(start("nbd", image).url)
    guest.zero(2 * MIB, 0, nbd.CMD_FLAG_NO_HOLE)
    assert image.stat().st_blocks * 512 >= 2 * MIB
    os.truncate(image, MIB)
    with pytest.raises(nbd.Error):
        guest.pwrite(b"x", 2 * MIB)
    assert image.stat().st_size == MIB


@pytest.mark.parametrize("event", ["moved", "namesake", "replaced", "recreated", "swapped", "restored"])
def test_a_guest_that_was_cut_off_counts_as_still_there(start, image, event):
    zabfs("snapshot", "create", image.parent, event)
    server = start("nbd", image, "--name", event)
    guest = connect(server.url)
    guest.pwrite(bytes(MIB), 0)
    del guest
    wait_until(lambda: image.parent.name not in zabfs("locks"))
    if event == "moved":
        connect(server.url).shutdown()
        connect(start("nbd", image).url).shutdown()
    elif event == "namesake":
        connect(start("nbd", image, "--name", event).url).shutdown()
    elif event == "recreated":
        server.kill()
        image.unlink()
        image.write_bytes(b"new")
        server.start()
    elif event == "swapped":
        server.kill()
        image.parent.rename(f"{image.parent}-old")
        image.parent.mkdir()
        image.write_bytes(b"new")
        server.start()
    elif event == "replaced":
        image.with_name("new").write_bytes(b"new")
        image.with_name("new").rename(image)
    else:
        server.stop()
        zabfs("snapshot", "restore", image.parent, event)
        server.start()
    with pytest.raises(nbd.Error):
        connect(server.url)
    assert "is fenced" in server.log.read_text()


def test_a_guest_that_gave_up_on_a_write_counts_as_still_there(start, image):
    server = start("nbd", image)
    guest = connect(server.url)
    stall(server, evicts=False)
    write_blindly(guest, b"repeated")
    del guest
    server.process.send_signal(signal.SIGCONT)
    connect(start("nbd", image).url).shutdown()
    with pytest.raises(nbd.Error):
        connect(server.url)
    assert "is fenced" in server.log.read_text()


def test_the_fence_of_a_removed_image_outlasts_a_restart(start, image):
    server = start("nbd", image, "--name", "a")
    guest = connect(server.url)
    image.unlink()
    with pytest.raises(nbd.Error):
        guest.flush()
    image.write_bytes(b"new")
    server.stop()
    server.start()
    with pytest.raises(nbd.Error):
        connect(server.url)
    assert "is fenced" in server.log.read_text()


def test_a_flush_costs_no_commit(start, image):
    def revision():
        return json.loads(zabfs("status", "--json"))["revision"]

    guest = connect(start("nbd", image).url)
    guest.pwrite(b"x" * MIB, 0)
    before = revision()
    for _ in range(300):
        guest.pwrite(b"y" * BLOCK, 0)
        guest.flush()
    assert revision() - before < 200
