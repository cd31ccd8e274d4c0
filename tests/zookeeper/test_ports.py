"""The flags of the ZooKeeper ports: TLS, credentials and limits, on a metadata server that these tests start."""

import contextlib
import socket
import ssl
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, NoAuthError
from kazoo.security import make_acl
from support import TIMEOUT, background, failure, run, session, wait_until, zabfs

SUBJECT = "/C=DE/O=Example, Inc./CN=app/emailAddress=a@b"
IDENTITY = r"1.2.840.113549.1.9.1=#1603614062,CN=app,O=Example\, Inc.,C=DE"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A cluster of one server, and certificates. Without extensions, OpenSSL before 3.2 makes X.509 version 1."""
    directory = tmp_path_factory.mktemp("ports")

    def openssl(words: str, *arguments: str) -> None:
        subprocess.run(["openssl", *words.split(), *arguments], cwd=directory, check=True, capture_output=True)

    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for authority in ("ca", "impostor"):
        openssl(f"req -x509 {new_key} -keyout {authority}.key -out {authority}.pem -subj /CN=ca")
    (directory / "extensions").write_text("extendedKeyUsage=clientAuth\n")
    for name, authority, options in [
        ("server", "ca", ""),
        ("plain", "ca", ""),
        ("extended", "ca", "-extfile extensions"),
        ("expired", "ca", "-days -1"),
        ("forged", "impostor", ""),
    ]:
        openssl(f"req {new_key} -keyout {name}.key -out request -subj", SUBJECT)
        openssl(f"x509 -req -in request -CA {authority}.pem -CAkey {authority}.key -out {name}.pem {options}")
    zabfs("init", "--dir", directory, "--metadata", "1", "--data", "0", "--base-port", str(free_port() % 20_000 + 10_000))
    return directory


def server_command(files: Path, *flags: str | Path) -> list[str | Path]:
    return ["metadata-server", "--id", "1", "--dir", files / "metadata-1", "--cluster", files / "cluster.json", *flags]


@contextlib.contextmanager
def server(files: Path, *flags: str | Path) -> Iterator[int]:
    """Yields the plaintext port."""
    port = free_port()
    with background(*server_command(files, "--zookeeper-listen", str(port), *flags)):
        wait_until(lambda: run("zookeeper", "export", "--dir", files).returncode == 0)
        yield port


def tls_flags(files: Path, port: int, key: str = "server.key") -> list[str | Path]:
    certificate = files / "server.pem"
    return ["--zookeeper-tls-listen", str(port), "--zookeeper-tls-cert", certificate, "--zookeeper-tls-key", files / key]


def ask(port: int, request: bytes, context: ssl.SSLContext | None = None) -> bytes:
    """The start of the answer; nothing if the server refuses."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain:
        try:
            with context.wrap_socket(plain) if context else plain as stream:
                stream.sendall(request)
                return stream.recv(4096)
        except (ssl.SSLError, ConnectionError):
            return b""


def client_context(files: Path, name: str | None, version: ssl.TLSVersion) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(files / "ca.pem")
    context.maximum_version = version
    if name:
        context.load_cert_chain(files / f"{name}.pem", files / f"{name}.key")
    return context


def test_a_client_certificate_is_checked_and_its_subject_is_an_identity(files: Path) -> None:
    tls_port = free_port()
    with server(files, *tls_flags(files, tls_port), "--zookeeper-tls-ca", files / "ca.pem") as port:
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            names = ["plain", "extended", "expired", "forged", None]
            answers = [ask(tls_port, b"ruok", client_context(files, name, version)) for name in names]
            assert answers == [b"imok", b"imok", b"", b"", b""]
        keys = {"certfile": str(files / "plain.pem"), "keyfile": str(files / "plain.key")}
        client = KazooClient(f"127.0.0.1:{tls_port}", use_ssl=True, ca=str(files / "ca.pem"), **keys)
        client.start(TIMEOUT)
        client.create("/private", b"x" * 500_000, acl=[make_acl("auth", "", all=True)])
        assert client.get_acls("/private")[0][0].id == ("x509", IDENTITY)
        assert len(client.get("/private")[0]) == 500_000
        client.stop()
        with session(f"127.0.0.1:{port}") as stranger, pytest.raises(NoAuthError):
            stranger.get("/private")


def test_without_an_authority_no_certificate_is_needed(files: Path) -> None:
    tls_port = free_port()
    with server(files, *tls_flags(files, tls_port)) as port:
        context = client_context(files, None, ssl.TLSVersion.TLSv1_3)
        assert [ask(tls_port, b"ruok", context), ask(port, b"ruok", context)] == [b"imok", b""]


def test_the_superuser_the_timeouts_and_the_limits_are_configured(files: Path) -> None:
    (files / "digest").write_text("\ufeffsuper:D/InIHSb7yEEbrWz8b9l71RjZJU=\r\n")
    flags = ["--zookeeper-session-timeout", "50..1m", "--zookeeper-max-connections", "3"]
    with server(files, "--zookeeper-super-digest", files / "digest", *flags) as port:
        handshake = struct.pack(">iiqiqi", 28, 0, 0, 1_000, 0, 0)
        assert struct.unpack_from(">i", ask(port, handshake), 8) == (50_000,)
        with session(f"127.0.0.1:{port}", "super:test") as client:
            client.create("/closed", b"secret", acl=[make_acl("ip", "192.0.2.1", all=True)], ephemeral=True)
            with pytest.raises(ConnectionLoss):
                client.set("/closed", b"x" * (1 << 20))
            assert client.retry(client.get, "/closed")[0] == b"secret"
            with session(f"127.0.0.1:{port}"), session(f"127.0.0.1:{port}"):
                assert ask(port, b"ruok") == b""
            wait_until(lambda: ask(port, b"ruok") == b"imok")


def test_a_busy_port_or_a_bad_file_stops_the_server_with_the_cause(files: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        listen = ["--zookeeper-listen", str(port)]
        assert f"ZooKeeper clients on 127.0.0.1:{port}: Address" in failure(*server_command(files, *listen))
    assert "not the key of the first certificate" in failure(*server_command(files, *tls_flags(files, port, "ca.key")))
    assert "no unencrypted private key" in failure(*server_command(files, *tls_flags(files, port, "ca.pem")))
    (files / "users").write_text("bob:secret\nhunter2\n")
    message = failure(*server_command(files, *listen, "--zookeeper-sasl-users", files / "users"))
    assert "users: line 2 is not USER:PASSWORD" in message and "hunter2" not in message
    for flags in (["--zookeeper-tls-listen", "1"], ["--zookeeper-max-connections", "1"], ["--zookeeper-listen", "70000"]):
        assert run(*server_command(files, *flags)).returncode == 2
