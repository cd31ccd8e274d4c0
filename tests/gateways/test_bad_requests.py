"""A bad request gets S3's error, and changes nothing."""

import base64
import datetime
import hashlib
import os
import socket
import urllib.error
import urllib.request
import zlib

import pytest
from gateway import MIB, Key, Raw, get, noise, s3_client
from support import wait_until

UNSIGNED = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
SIGNED = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"


@pytest.fixture
def put(s3, gateway, key, bucket, a):
    """Begins a PUT of a key that has an object, which it must leave as it is."""
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    yield lambda headers, path="k": Raw(gateway, key, "PUT", f"/{bucket}/{path}", headers)
    assert (get(s3, bucket, "k"), os.listdir(a / "buckets" / bucket)) == (b"old", ["k"])


def refusal(url, **arguments):
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(urllib.request.Request(url, **arguments))
    return caught.value.code, caught.value.read().decode().split("Code>")[1][:-2]


def crc32(body):
    return base64.b64encode(zlib.crc32(body).to_bytes(4)).decode()


def chunked(form, length, decoded):
    headers = {"x-amz-content-sha256": form, "content-length": length, "x-amz-decoded-content-length": decoded}
    return headers | ({"x-amz-trailer": "x-amz-checksum-crc32"} if form.endswith("TRAILER") else {})


def test_requests_without_a_valid_signature(put, gateway, key, bucket, monkeypatch):
    def presigned(seconds, signer=key):
        client = s3_client(gateway, signer, signature_version="s3v4")
        return client.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"}, seconds)

    assert refusal(f"{gateway.url}/{bucket}/k") == (403, "AccessDenied")
    with monkeypatch.context() as patch:
        for module in ("botocore.auth", "botocore.crt.auth"):
            patch.setattr(
                f"{module}.get_current_datetime", lambda **_: datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
            )
        assert refusal(presigned(60), method="PUT") == (403, "AccessDenied")
    assert refusal(presigned(604801), method="PUT") == (400, "AuthorizationQueryParametersError")
    assert refusal(presigned(60), method="PUT", headers={"x-amz-copy-source": f"{bucket}/k"}) == (403, "AccessDenied")
    wrong = Key(key.environment | {"AWS_SECRET_ACCESS_KEY": "wrong"})
    assert refusal(presigned(60, wrong), method="PUT", data=noise(8 * MIB)) == (403, "SignatureDoesNotMatch")
    form = {"content-type": "multipart/form-data; boundary=x"}
    assert refusal(f"{gateway.url}/{bucket}", method="POST", headers=form, data=b"--x") == (400, "MalformedPOSTRequest")


@pytest.mark.parametrize("size", [100, 2 * MIB])
def test_bodies_that_are_not_what_they_claim(put, size):
    body = noise(size)
    for claim, code in [
        ({"content-md5": base64.b64encode(bytes(16)).decode()}, "BadDigest"),
        ({"content-md5": "nonsense"}, "InvalidDigest"),
        ({"x-amz-checksum-crc32": crc32(b"other")}, "BadDigest"),
        ({"x-amz-content-sha256": hashlib.sha256(b"other").hexdigest()}, "XAmzContentSHA256Mismatch"),
        ({"x-amz-meta-long": "x" * 3000}, "MetadataTooLarge"),
        ({"x-long": "x" * 20_000}, "RequestHeaderSectionTooLarge"),
        ({"content-range": "bytes 1-100/200"}, "NotImplemented"),
        ({"if-unmodified-since": "Sat, 29 Oct 1994 19:43:31 GMT"}, "NotImplemented"),
        ({"x-amz-tagging": "a=1&a=2"}, "InvalidTag"),
        ({"content-length": (5 << 30) + 1}, "EntityTooLarge"),
    ]:
        assert put({"content-length": size} | claim, "new/k").send(body).outcome() == code, claim
    cut = put({"content-length": size + 1}).send(body)
    cut.socket.shutdown(socket.SHUT_WR)
    assert cut.outcome() == "IncompleteBody"
    first = b"%x\r\n%b\r\n" % (size, body)
    for stream, decoded, code in [
        (first, 2 * size, "IncompleteBody"),
        (first + b"0\r\n\r\n", size, "IncompleteBody"),
        (first + f"0\r\nx-amz-checksum-crc32:{crc32(body)}\r\n\r\n".encode(), size - 1, "IncompleteBody"),
        (first + f"0\r\nx-amz-checksum-crc32:{crc32(b'')}\r\n\r\n".encode(), size, "BadDigest"),
        (first + b"nonsense\r\n", size, "InvalidRequest"),
    ]:
        assert put(chunked(UNSIGNED, len(stream), decoded)).send(stream).outcome() == code, stream[-40:]


@pytest.mark.parametrize("form", [SIGNED, f"{SIGNED}-TRAILER"])
def test_signed_chunks_are_verified(s3, gateway, key, bucket, form):
    def send(change):
        headers = chunked(form, 0, len(body)) | {"transfer-encoding": "chunked", "content-encoding": "aws-chunked"}
        del headers["content-length"]
        request = Raw(gateway, key, "PUT", f"/{bucket}/k", headers)
        stream = request.chunk(body[:65536]) + request.chunk(body[65536:]) + request.chunk(b"")
        if form.endswith("TRAILER"):
            trailer = f"x-amz-checksum-crc32:{crc32(body)}"
            signature = request.sign("TRAILER", f"{trailer}\n".encode())
            stream += f"{trailer}\r\nx-amz-trailer-signature:{signature}\r\n".encode()
        stream = change(stream + b"\r\n")
        return request.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(stream), stream)).outcome()

    body = noise(100_000)
    assert send(lambda stream: stream.replace(body[:8], bytes(8))) == "SignatureDoesNotMatch"
    assert send(lambda stream: b"ffffff" + stream[5:]) == "EntityTooLarge"
    assert "Contents" not in s3.list_objects_v2(Bucket=bucket)
    assert send(lambda stream: stream) == "ok"
    got = s3.get_object(Bucket=bucket, Key="k")
    assert got["Body"].read() == body and "ContentEncoding" not in got


def test_bad_documents(put, gateway, key, bucket):
    def delete(document, **headers):
        return (
            Raw(gateway, key, "POST", f"/{bucket}?delete=", {"content-length": len(document)} | headers)
            .send(document)
            .outcome()
        )

    valid = b"<Delete><Object><Key>k</Key></Object></Delete>"
    assert delete(valid[:-3]) == "MalformedXML"
    assert delete(valid, **{"content-md5": base64.b64encode(bytes(16)).decode()}) == "BadDigest"
    assert delete(b"<Delete>" + b"<Object><Key>k</Key></Object>" * 1001 + b"</Delete>") == "MalformedXML"
    assert delete(valid + b" " * 5 * MIB) == "MaxMessageLengthExceeded"


def test_connections_beyond_the_limit_are_refused_at_once(start, key, bucket):
    crowded = start("s3")
    idle = [socket.create_connection(("127.0.0.1", crowded.port)) for _ in range(1025)]
    assert b"SlowDown" in idle[-1].recv(1000)
    for connection in idle:
        connection.close()
    wait_until(lambda: crowded.metric("zabfs_s3_connections ") == 0)
    s3_client(crowded, key).head_bucket(Bucket=bucket)
