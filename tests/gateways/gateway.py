"""Gateways, access keys and signed requests for the tests beside this file."""

import hashlib
import http.client
import itertools
import json
import os
import random
import re
import socket
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from support import TIMEOUT, wait_until, zabfs

FULL = bool(os.environ.get("FULL"))
MIB = 1 << 20
PORTS = itertools.count(20_000, 2)


class Gateway:
    """`zabfs s3` or `zabfs nbd`, with metrics on the port after its own."""

    def __init__(self, *arguments: str | Path) -> None:
        self.port = next(PORTS)
        listen = [] if "--socket" in arguments else ["--listen", str(self.port)]
        self.log = Path(os.environ["TEST_DIR"]) / f"gateway-{self.port}.log"
        scheme = {"s3": "http", "nbd": "nbd"}[str(arguments[0])] + ("s" if "--tls-cert" in arguments else "")
        self.url = f"{scheme}://127.0.0.1:{self.port}"
        self.command = [os.environ["ZABFS_BIN"], *arguments, *listen, "--metrics-listen", str(self.port + 1)]
        self.start()

    def start(self) -> None:
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                self.command, stdout=log, stderr=log, env=os.environ | {"ZABFS_LOG": "info"}
            )
        wait_until(
            lambda: self.process.poll() is not None or re.search("buckets in|is served on", self.log.read_text())
        )
        assert self.process.poll() is None, self.log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(TIMEOUT) == 0, self.log.read_text()

    def metric(self, name: str) -> float:
        """The sum of the samples that begin like this."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port + 1}/metrics") as page:
            return sum(float(line.split()[-1]) for line in page.read().decode().splitlines() if line.startswith(name))


@dataclass
class Key:
    environment: dict[str, str]

    @classmethod
    def create(cls, *arguments: str) -> "Key":
        lines = zabfs("s3", "key", "create", *arguments).splitlines()
        return cls({name: value for name, _, value in (line.partition("=") for line in lines)})

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.environment["AWS_ACCESS_KEY_ID"], self.environment["AWS_SECRET_ACCESS_KEY"])


def s3_client(gateway: Gateway, key: Key, verify: Path | None = None, **config: Any) -> Any:
    return boto3.client(
        "s3",
        endpoint_url=gateway.url,
        aws_access_key_id=key.credentials.access_key,
        aws_secret_access_key=key.credentials.secret_key,
        verify=verify and str(verify),
        config=Config(retries={"total_max_attempts": 1}, read_timeout=TIMEOUT, max_pool_connections=64, **config),
    )


def code_of(call: Callable[..., object], **arguments: object) -> str:
    """The code of the call's error, or "ok"."""
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


def get(s3: Any, bucket: str, key: str, **arguments: object) -> bytes:
    return s3.get_object(Bucket=bucket, Key=key, **arguments)["Body"].read()


def keys_in(s3: Any, bucket: str, **arguments: object) -> list[str]:
    """Keys and common prefixes, as each page has them."""
    found = []
    for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, **arguments):
        names = [entry["Key"] for entry in page.get("Contents", [])]
        assert names == sorted(names)
        found += sorted(names + [entry["Prefix"] for entry in page.get("CommonPrefixes", [])])
    return found


def fetch(
    url: str, method: str = "GET", headers: Mapping[str, str] | None = None, body: bytes | None = None
) -> tuple[int, http.client.HTTPMessage, bytes]:
    """Sends a request as it is. Every host name leads to loopback."""
    parts = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection("127.0.0.1", parts.port, timeout=TIMEOUT)
    connection.request(method, url.split(parts.netloc, 1)[1], body, {"Host": parts.netloc, **(headers or {})})
    with connection.getresponse() as response:
        return response.status, response.headers, response.read()


def public_policy(bucket: str, prefix: str = "", lists: bool = False) -> str:
    grants = [("s3:GetObject", f"{bucket}/{prefix}*"), *([("s3:ListBucket", bucket)] if lists else [])]
    statements = [
        {"Effect": "Allow", "Principal": "*", "Action": a, "Resource": f"arn:aws:s3:::{r}"} for a, r in grants
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


def cluster(*arguments: str) -> str:
    """Runs `scripts/cluster` on the test's cluster."""
    command = [os.environ["CLUSTER"], arguments[0], os.environ["ZABFS_DIR"], *arguments[1:]]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def replace_leader() -> None:
    killed = cluster("kill", "leader")
    wait_until(lambda: "leader" in cluster("pids"))
    cluster("start", "metadata", killed[-1])


def used_bytes() -> int:
    return sum(server["used"] for server in json.loads(zabfs("status", "--json"))["data"])


def shell(script: str, cwd: Path, **variables: str) -> str:
    command = ["bash", "-euo", "pipefail", "-c", script]
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Raw:
    """A signed request whose body is sent by hand."""

    def __init__(self, gateway: Gateway, key: Key, method: str, path: str, headers: Mapping[str, object]) -> None:
        given = {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"} | {name: str(value) for name, value in headers.items()}
        self.request = AWSRequest(method, gateway.url + path, headers=given)
        self.signer = SigV4Auth(key.credentials, "s3", "us-east-1")
        self.signer.add_auth(self.request)
        self.signature = self.request.headers["Authorization"][-64:]
        lines = [f"{method} {path} HTTP/1.1", f"host: 127.0.0.1:{gateway.port}"]
        lines += [f"{name}: {value}" for name, value in self.request.headers.items()]
        self.socket = socket.create_connection(("127.0.0.1", gateway.port), TIMEOUT)
        self.socket.sendall("\r\n".join([*lines, "", ""]).encode())

    def send(self, body: bytes) -> "Raw":
        self.socket.sendall(body)
        return self

    def sign(self, kind: str, *hashed: bytes) -> str:
        """The next signature in the chain of an aws-chunked body."""
        parts = [
            f"AWS4-HMAC-SHA256-{kind}",
            self.request.context["timestamp"],
            self.signer.credential_scope(self.request),
        ]
        parts += [self.signature, *(hashlib.sha256(data).hexdigest() for data in hashed)]
        self.signature = self.signer.signature("\n".join(parts), self.request)
        return self.signature

    def chunk(self, data: bytes) -> bytes:
        return (
            f"{len(data):x};chunk-signature={self.sign('PAYLOAD', b'', data)}\r\n".encode()
            + data
            + (b"\r\n" if data else b"")
        )

    def outcome(self) -> str:
        """The code of the response's error, or "ok"."""
        with self.socket:
            response = http.client.HTTPResponse(self.socket)
            response.begin()
            found = re.search("<Code>(.*)</Code>", response.read().decode())
        return found[1] if found else "ok" if response.status < 300 else str(response.status)
