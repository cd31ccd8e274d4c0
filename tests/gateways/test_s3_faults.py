"""S3 through races, kills and load."""

import contextlib
import http.client
import os
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

from gateway import (
    FULL,
    MIB,
    Raw,
    cluster,
    code_of,
    get,
    keys_in,
    noise,
    replace_leader,
    s3_client,
    used_bytes,
)
from support import wait_until, zabfs


@contextlib.contextmanager
def frozen_data_servers():
    for server in "123":
        cluster("kill", "data", server, "STOP")
    try:
        yield
    finally:
        for server in "123":
            cluster("kill", "data", server, "CONT")


def test_a_killed_gateway_leaves_no_partial_object_and_leaks_no_space(s3, start, key, bucket, a):
    doomed = start("s3")
    s3.put_object(Bucket=bucket, Key="old", Body=b"old")
    cut = [
        Raw(doomed, key, "PUT", f"/{bucket}/{name}", {"content-length": 9 * MIB}).send(noise(8 * MIB))
        for name in ("old", "new/k")
    ]
    wait_until(lambda: used_bytes() >= 3 * 8 * MIB)
    doomed.kill()
    assert (get(s3, bucket, "old"), os.listdir(a / "buckets" / bucket), len(cut)) == (b"old", ["old"], 2)
    wait_until(lambda: used_bytes() == 0)


def test_slow_copies_begin_their_responses_and_a_late_failure_is_no_success(s3, gateway, key, bucket):
    def begun(method, target, headers, body=b""):
        return Raw(gateway, key, method, f"/{bucket}/{target}", headers | {"content-length": len(body)}).send(body)

    def document(request):
        with request.socket:
            response = http.client.HTTPResponse(request.socket)
            response.begin()
            assert response.status == 200
            return ElementTree.fromstring(response.read())

    source, body = {"x-amz-copy-source": f"{bucket}/source"}, noise(MIB)
    s3.put_object(Bucket=bucket, Key="source", Body=body)
    uploads = {name: s3.create_multipart_upload(Bucket=bucket, Key=name)["UploadId"] for name in ("part", "whole")}
    etag = s3.upload_part(Bucket=bucket, Key="whole", UploadId=uploads["whole"], PartNumber=1, Body=body)["ETag"]
    parts = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    with frozen_data_servers():
        requests = [
            begun("PUT", "copy", source),
            begun("PUT", "taken", source | {"if-none-match": "*"}),
            begun("PUT", f"part?partNumber=1&uploadId={uploads['part']}", source),
            begun("POST", f"whole?uploadId={uploads['whole']}", {}, f"{parts}</CompleteMultipartUpload>".encode()),
        ]
        for request in requests:
            assert request.socket.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 200"
        s3.put_object(Bucket=bucket, Key="taken", Body=b"first")
    copied, refused, part, whole = map(document, requests)
    assert copied.findtext("{*}ETag") == part.findtext("{*}ETag") == etag
    assert whole.findtext("{*}Key") == "whole"
    assert refused.findtext("Code") == "InternalError" and "PreconditionFailed" in refused.findtext("Message")
    assert [get(s3, bucket, name) for name in ("copy", "whole", "taken")] == [body, body, b"first"]


def test_one_of_racing_conditional_puts_wins_through_leader_kills(start, gateway, key, bucket):
    gateways, rounds, line = [gateway, start("s3")], 200, threading.Barrier(16)

    def put(name, racer):
        body = bytes([racer]) * (20_000 if racer % 8 < 2 else 10)
        line.wait()
        headers = {"content-length": len(body), "if-none-match": "*"}
        return Raw(gateways[racer % 2], key, "PUT", f"/{bucket}/{name}", headers).send(body).outcome()

    client, kills = s3_client(gateway, key), []
    with ThreadPoolExecutor(16) as pool, ThreadPoolExecutor(1) as killer:
        for number in range(rounds):
            if number % (20 if FULL else 70) == 10:
                kills.append(killer.submit(replace_leader))
            name = f"{number % 7}/{number}"
            outcomes = list(pool.map(put, [name] * 16, range(16)))
            assert sorted(outcomes) == ["PreconditionFailed"] * 15 + ["ok"], number
            assert set(get(client, bucket, name)) == {outcomes.index("ok")}
    assert len([kill.result() for kill in kills]) >= 3


def test_deleting_the_last_key_of_a_directory_does_not_race_with_a_put(s3, bucket, a):
    def churn(worker):
        for _ in range(15):
            at = {"Bucket": bucket, "Key": f"x/y/{worker}"}
            assert code_of(s3.put_object, **at, Body=noise(20_000 * (worker % 2))) == "ok"
            assert at["Key"] in keys_in(s3, bucket)
            s3.delete_object(**at)

    with ThreadPoolExecutor() as pool:
        list(pool.map(churn, range(4)))
    assert os.listdir(a / "buckets" / bucket) == []
    wait_until(lambda: "clean" in zabfs("fsck"))


def test_memory_is_bounded_with_64_uploads_at_once(start, key, bucket):
    def upload(number):
        request = Raw(loaded, key, "PUT", f"/{bucket}/{number}", {"content-length": len(body)})
        return request.send(body).outcome()

    loaded, body = start("s3"), noise((32 if FULL else 5) * MIB)
    with ThreadPoolExecutor(64) as pool:
        assert set(pool.map(upload, range(64))) == {"ok"}
    peak = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{loaded.process.pid}/status").read_text())
    assert int(peak[0]) < 256 << 10
