"""Block devices."""

import errno
import fcntl
import os
import random
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import nbd
import pytest
from gateway import MIB, cluster, noise, replace_leader, shell
from support import error_of, failure, wait_until, zabfs

SIZE = 64 * MIB


@pytest.fixture
def image(a, request):
    path = a / request.node.name.split("[")[0] / "disk.img"
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)
    path.touch()
    os.truncate(path, SIZE)
    return path


def connect(url, structured=True):
    handle = nbd.NBD()
    handle.set_strict_mode(0)
    handle.set_request_structured_replies(structured)
    handle.add_meta_context("base:allocation")
    handle.connect_uri(url)
    return handle


def errno_of(call, *arguments):
    with pytest.raises(nbd.Error) as caught:
        call(*arguments)
    return caught.value.errnum


def is_locked(path):
    with path.open("rb") as file:
        return error_of(fcntl.lockf, file, fcntl.LOCK_SH | fcntl.LOCK_NB) != "ok"


@pytest.mark.parametrize("structured", [True, False])
def test_connections_and_mounts_see_the_same_bytes(start, image, a, b, structured):
    server, model, rng = start("nbd", image), bytearray(SIZE), random.Random(1)
    handles = [connect(server.url, structured), connect(f"{server.url}/disk.img", structured)]
    assert handles[0].can_multi_conn() and handles[0].can_fua() and handles[0].get_size() == SIZE
    with (b / image.relative_to(a)).open("r+b", buffering=0) as file:
        for step in range(60):
            length = rng.choice([1, 511, 4096, 3 * MIB + 1])
            offset, data, handle = rng.randrange(12 * MIB), noise(length, step), rng.choice(handles)
            kind = rng.choice(["write", "fua", "mount", "trim", "zero"])
            if kind == "mount":
                os.pwrite(file.fileno(), data, offset)
            elif kind in ("trim", "zero"):
                getattr(handle, kind)(length, offset)
                data = bytes(length)
            else:
                handle.pwrite(data, offset, nbd.CMD_FLAG_FUA if kind == "fua" else 0)
            model[offset : offset + length] = data
            assert rng.choice(handles).pread(length, offset) == data == os.pread(file.fileno(), length, offset)
    handles[0].flush()
    assert handles[1].pread(32 * MIB, 0) == model[: 32 * MIB]
    assert errno_of(handles[0].pread, 2, SIZE - 1) == errno.EINVAL
    assert errno_of(handles[0].pwrite, b"ab", SIZE - 1) == errno.ENOSPC
    assert image.read_bytes() == model and is_locked(image)
    assert server.metric("zabfs_nbd_errors_total") == 2
    for handle in handles:
        handle.shutdown()
    wait_until(lambda: not is_locked(image))
    server.stop()


def test_qemu_nbdcopy_and_fio(start, image, tmp_path):
    server = start("nbd", image.parent, "--socket", tmp_path / "socket")
    (tmp_path / "source").write_bytes(noise(3 * MIB))
    script = """
        uri="nbd+unix:///disk.img?socket=socket"
        [ "$(nbdinfo --list --json "$uri" | jq -c '[.exports[]."export-name"]')" = '["disk.img"]' ]
        truncate -s 64M source; qemu-img convert -n -f raw -O raw source "$uri"; qemu-img compare -q -f raw -F raw source "$uri"
        qemu-io -f raw -c 'write -P 7 8M 1M' -c 'discard 1M 1M' -c flush -c 'read -P 7 8M 1M' -c 'read -P 0 1M 1M' "$uri" > said
        nbdcopy "$uri" copy; cmp copy "$IMAGE"
        nbdinfo --map --json "$uri" | jq -c '[.[] | select(.type == 0) | [.offset, .length] | map(. / 1048576)]'
        fio --name=v --ioengine=nbd --uri="$uri" --rw=randwrite --bs=4k --iodepth=16 --size=4M --fsync=100 --verify=crc32c >> said"""
    assert shell(script, tmp_path, IMAGE=str(image)) == "[[0,1],[2,1],[8,1]]\n"
    assert "failed" not in (tmp_path / "said").read_text()
    server.stop()
    assert not (tmp_path / "socket").exists()


def test_only_regular_files_of_the_directory_are_exports(start, image, a):
    (a / "outside.img").write_bytes(b"secret")
    (image.parent / "link").symlink_to("../outside.img")
    server = start("nbd", image.parent)
    for name in ["", "missing", "link", "../outside.img", "/outside.img", ".snap", "disk.img/"]:
        assert errno_of(connect, f"{server.url}/{name}") == errno.ENOENT, name
    with socket.create_connection(("127.0.0.1", server.port)) as garbage:
        garbage.sendall(bytes(4) + noise(16))
        assert garbage.makefile("rb").read() == b"NBDMAGICIHAVEOPT\0\3"
    first = connect(f"{server.url}/disk.img")
    os.truncate(image, 2 * SIZE)
    assert (first.get_size(), connect(f"{server.url}/disk.img").get_size()) == (SIZE, 2 * SIZE)
    assert "No such file" in failure("nbd", "/missing.img")


def test_a_snapshot_is_served_read_only(start, image):
    live = connect(start("nbd", image).url)
    live.pwrite(noise(MIB), 0)
    zabfs("snapshot", "create", image.parent, "before")
    live.pwrite(bytes(4096), 0)
    for arguments, expected in [
        ([image.parent / ".snap/before/disk.img"], noise(MIB)[:8]),
        ([image, "--read-only"], bytes(8)),
    ]:
        handle = connect(start("nbd", *arguments).url)
        assert (handle.is_read_only(), handle.pread(8, 0)) == (True, expected)
        assert errno_of(handle.pwrite, b"x", 0) == errno_of(handle.trim, 1, 0) == errno.EPERM


def test_tls_needs_a_client_certificate(start, image, certificates, tmp_path):
    tls = ["--tls-cert", certificates / "server-cert.pem", "--tls-key", certificates / "server-key.pem"]
    assert "--tls-ca" in failure("nbd", image, "--listen", ":10809", *tls)
    server = start("nbd", image, *tls, "--tls-ca", certificates / "ca-cert.pem")
    script = """
        read_with() {
            qemu-io --object tls-creds-x509,id=t,endpoint=client,dir=$1 -c 'read -P 0 0 1M' \\
                --image-opts driver=nbd,host=127.0.0.1,port=$PORT,tls-creds=t
        }
        cp $CERTIFICATES/ca-cert.pem .
        read_with $CERTIFICATES && ! read_with . && ! nbdinfo nbd://127.0.0.1:$PORT"""
    shell(script, tmp_path, PORT=str(server.port), CERTIFICATES=str(certificates))


def test_a_second_writer_is_refused_and_a_frozen_one_lands_no_byte(start, image):
    frozen, other, spare = start("nbd", image), start("nbd", image), image.with_name("spare.img")
    spare.write_bytes(b"x")
    holder, refusing = connect(start("nbd", spare).url), start("nbd", spare)
    old = connect(frozen.url)
    old.pwrite(b"1" * 4096 * 32, 0)
    frozen.process.send_signal(signal.SIGSTOP)
    # Its threads stop one by one, and until then it writes rightfully.
    os.waitid(os.P_PID, frozen.process.pid, os.WSTOPPED)
    for block in range(8):
        old.aio_pwrite(nbd.Buffer.from_bytearray(bytearray(b"o" * 4096)), block * 4 * MIB)
    with ThreadPoolExecutor() as pool:
        refused = pool.submit(
            subprocess.run, ["qemu-io", "-f", "raw", "-c", "flush", refusing.url], capture_output=True, text=True
        )
        new = connect(other.url)
        new.pwrite(b"n" * 4096, 0)
        frozen.process.send_signal(signal.SIGCONT)
        with pytest.raises(nbd.Error):
            old.flush()
        assert old.aio_is_closed() or old.aio_is_dead()
        frozen.stop()
        assert b"o" not in image.read_bytes() and new.pread(2, 4095) == b"n1"
        assert "another program has locked" in refused.result().stderr and holder.pread(1, 0) == b"x"


def test_failovers_give_the_guest_no_error(start, image):
    def tell(command):
        """qemu-io prints an error, and goes on."""
        assert guest.stdin and guest.stdout
        guest.stdin.write(f"{command}\n")
        guest.stdin.flush()
        assert guest.stdout.read(9) == "qemu-io> "

    def replace_data_server():
        cluster("kill", "data", "1")
        wait_until(lambda: " down" in zabfs("data", "list"))
        cluster("start", "data", "1")

    def replace_gateway():
        server.kill()
        server.start()

    server, pipe = start("nbd", image), subprocess.PIPE
    command = ["qemu-io", "--image-opts", f"driver=nbd,host=127.0.0.1,port={server.port},reconnect-delay=120"]
    with (
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as guest,
        ThreadPoolExecutor() as pool,
    ):
        rounds = 0
        for fault in (replace_leader, replace_data_server, replace_gateway):
            tell("flush")
            happening = pool.submit(fault)
            for is_last in iter(happening.done, None):
                rounds += 1
                place = f"-P {rounds % 256} {rounds % 16 * 4}M 64k"
                for line in (f"write -q {place}", "flush", f"read -q {place}"):
                    tell(line)
                if is_last:
                    break
            happening.result()
        # communicate() would skip what the reader has buffered, and so the last prompt or an error.
        assert guest.stdin and guest.stdout
        guest.stdin.close()
        assert guest.stdout.read().strip() == "qemu-io>"
    assert image.read_bytes()[rounds % 16 * 4 * MIB] == rounds % 256
