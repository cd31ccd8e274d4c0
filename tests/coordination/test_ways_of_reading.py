"""Every special file gives its bytes to every way of reading."""

import errno
import os
import subprocess

import pytest
from helpers import line_of
from support import TIMEOUT

WAYS = [
    'busybox cat "$F"',
    'busybox cat < "$F"',
    'busybox tail -n 9999 "$F"',
    'busybox cp "$F" copy; cat copy; rm -f copy',
    'tail -n 9999 "$F"',
    'cp "$F" copy; cat copy; rm -f copy',
    'grep "" "$F"',
    "python3 -Sc 'import shutil, sys; shutil.copyfile(sys.argv[1], \"copy\")' \"$F\"; cat copy; rm copy",
]


@pytest.mark.parametrize("way", WAYS)
def test_every_file_is_read(a, spawn, way):
    special = a / ".zabfs"
    with open(special / "elections/ways", "wb", 0) as leader, open(special / "services/ways/1", "wb", 0) as instance:
        leader.write(b"value\n")
        instance.write(b"address\n")
        (special / "queues/ways").write_text("job\n")
        wanted = {"elections/ways": "value\n", "services/ways/1": "address\n", "queues/ways": "job\n"}
        wanted |= {name: (special / name).read_text() for name in ("sync", "map")}
        for name, text in wanted.items():
            assert spawn(way, F=str(special / name)).communicate(timeout=TIMEOUT)[0] == text, name
        for name, word in [("locks/ways", str(os.getpid())), ("metrics", "zabfs_mount_written_bytes_total")]:
            assert word in spawn(way, F=str(special / name)).communicate(timeout=TIMEOUT)[0], name


def test_a_writer_that_truncates_hides_nothing_from_an_open_reader(a):
    queue = a / ".zabfs/queues/truncated"
    with open(queue) as reader, open(queue, "w"), open(os.devnull, "w") as sink:
        assert os.fstat(reader.fileno()).st_size == 0 and os.path.samestat(os.fstat(reader.fileno()), queue.stat())
        with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
            os.sendfile(sink.fileno(), reader.fileno(), None, 100)


def test_busybox_reads_a_token_and_a_watch(a, spawn):
    token = subprocess.check_output(["busybox", "sh", "-c", 'busybox cat <> "$0"', a / ".zabfs/locks/token"])
    assert int(token) > 0
    watcher = spawn('exec < "$F"; echo ready; exec busybox cat', F=str(a / ".zabfs/watch/seen-by-busybox"))
    assert line_of(watcher) == "ready"
    (a / "seen-by-busybox").touch()
    assert "seen-by-busybox" in line_of(watcher)
