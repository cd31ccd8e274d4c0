"""Ordinary requests that a gateway can misread."""

import os
import subprocess

import pytest
from botocore.exceptions import BotoCoreError
from gateway import (
    MIB,
    Key,
    Raw,
    code_of,
    fetch,
    get,
    keys_in,
    noise,
    public_policy,
    s3_client,
)
from support import failure, wait_until, zabfs


def test_buckets_in_host_names(start, s3, gateway, bucket):
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket, lists=True))
    s3.put_object(Bucket=bucket, Key="k", Body=b"plain")
    s3.put_object(Bucket=bucket, Key=f"{bucket}/k", Body=b"nested")
    named = start("s3", "--domain", "s3.test")
    for server, host, expected in [
        (gateway, f"{bucket}.localhost", b"nested"),
        (gateway, "absent.localhost", b"plain"),
        (gateway, f"{bucket}.s3.test", b"plain"),
        (named, f"{bucket}.s3.test", b"nested"),
        (named, "s3.test", b"plain"),
        (named, "other.test", b"--domain"),
    ]:
        assert expected in fetch(f"http://{host}:{server.port}/{bucket}/k")[2], host
    assert fetch(f"http://{bucket}.s3.test:{gateway.port}/?list-type=2")[0] == 400


def test_an_upload_in_parts_inherits_like_a_put(s3, bucket, a):
    private = a / "buckets" / bucket / "private"
    private.mkdir()
    at = {"Bucket": bucket, "Key": "private/new/large"}
    at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
    part = s3.upload_part(**at, PartNumber=1, Body=noise(MIB))
    os.chown(private, 0, 77)
    private.chmod(0o2750)
    subprocess.run(["setfacl", "-dm", "u:55:r,o::-", private], check=True)
    done = s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    s3.put_object(Bucket=bucket, Key="private/new/small", Body=b"x")
    large, small = (
        (path.stat().st_mode, path.stat().st_gid, os.getxattr(path, "system.posix_acl_access"))
        for path in sorted((private / "new").iterdir())
    )
    assert large == small and large[:2] == (0o100640, 77) and done["Location"].startswith("http://")


def test_signed_parameters_count_like_headers(s3, gateway, key, bucket):
    assert Raw(gateway, key, "PUT", f"/{bucket}/k?x-amz-meta-a=1", {"content-length": 0}).outcome() == "ok"
    head = s3.head_object(Bucket=bucket, Key="k", ResponseContentType="a/b")
    assert (head["Metadata"], head["ContentType"]) == ({"a": "1"}, "a/b")


def test_slow_uploads_hold_only_what_they_have_sent(start, key, bucket):
    own = start("s3")
    slow = [Raw(own, key, "PUT", f"/{bucket}/{n}", {"content-length": 4 * MIB}).send(bytes(100)) for n in range(100)]
    wait_until(lambda: own.metric('zabfs_s3_bytes_total{direction="received"') == 10_000)
    s3_client(own, key).put_object(Bucket=bucket, Key="fast", Body=noise(8 * MIB))
    assert slow[0].send(bytes(4 * MIB - 100)).outcome() == "ok"


def test_everyday_requests(s3, gateway, key, bucket):
    s3.put_object(Bucket=bucket, Key="a b", Body=b"data", CacheControl="max-age=1")
    assert get(s3_client(gateway, key, region_name="US"), bucket, "a b") == b"data"
    url = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "a b"})
    for ignored in [{"Range": "lines=1-2"}, {"Range": "bytes=0-0,2-3"}, {"If-Modified-Since": "yesterday"}]:
        assert fetch(url, headers=ignored)[::2] == (200, b"data")
    assert fetch(url, headers={"Range": "bytes=9-"})[1]["Content-Range"] == "bytes */4"
    status, headers, _ = fetch(url, headers={"If-None-Match": "*"})
    assert (status, headers["Cache-Control"]) == (304, "max-age=1")
    assert Raw(gateway, key, "PUT", f"/{bucket}/copy", {"x-amz-copy-source": f"{bucket}/a+b"}).outcome() == "ok"
    body = b"<Delete><Object><Key>a<![CDATA[ b]]></Key></Object></Delete>"
    assert Raw(gateway, key, "POST", f"/{bucket}?delete=", {"content-length": len(body)}).send(body).outcome() == "ok"
    assert keys_in(s3, bucket) == ["copy"]
    assert s3.get_object_attributes(Bucket=bucket, Key="copy", ObjectAttributes=["ObjectSize"])["ObjectSize"] == 4


def test_snapshots_are_read_and_never_forged(s3, bucket, a):
    old = {"d/small": b"old", "large": noise(MIB)}
    for name, body in old.items():
        s3.put_object(Bucket=bucket, Key=name, Body=body, Metadata={"a": "1"})
    zabfs("snapshot", "create", a / "buckets" / bucket, "one")
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket))
    for name, body in old.items():
        s3.delete_object(Bucket=bucket, Key=name)
        for call in (s3.put_object, s3.delete_object, s3.create_multipart_upload):
            assert code_of(call, Bucket=bucket, Key=f".snap/one/{name}") == "AccessDenied"
        assert fetch(f"{s3.meta.endpoint_url}/{bucket}/.snap/one/{name}")[0] == 403
        s3.copy_object(Bucket=bucket, Key=name, CopySource=f"{bucket}/.snap/one/{name}")
        assert get(s3, bucket, name) == body == get(s3, bucket, f".snap/one/{name}")
        assert s3.head_object(Bucket=bucket, Key=name)["Metadata"] == {"a": "1"}
    assert keys_in(s3, bucket, Prefix=".snap/", Delimiter="/") == [".snap/one/"]
    assert keys_in(s3, bucket, Prefix=".snap/one/") == [f".snap/one/{name}" for name in keys_in(s3, bucket)]
    assert "cannot be in a snapshot" in failure("s3", "--root", f"/buckets/{bucket}/.snap/one")


def test_a_moved_directory_shows_no_past_of_another_bucket(s3, bucket, a):
    inside, outside = a / "buckets" / bucket / "deep/er", a / "elsewhere"
    for directory, top in [(inside / "own", inside / "own"), (outside / "moved", outside)]:
        directory.mkdir(parents=True)
        (directory / "f").touch()
        zabfs("snapshot", "create", top, "one")
    (outside / "moved").rename(inside / "moved")
    codes = [code_of(s3.get_object, Bucket=bucket, Key=f"deep/er/{name}/.snap/one/f") for name in ("own", "moved")]
    assert codes == ["ok", "NoSuchKey"]


def test_only_appends_leave_a_download_whole(gateway, key, bucket, mount):
    # The receive buffer of a used connection may have grown to hold the whole object.
    s3 = s3_client(gateway, key)
    path, body = mount / "buckets" / bucket / "log", noise(24 * MIB)
    s3.put_object(Bucket=bucket, Key="log", Body=body)
    spared, cut = (s3.get_object(Bucket=bucket, Key="log")["Body"] for _ in range(2))
    for size in (1, 100, 2 * MIB):
        with path.open("ab") as log:
            log.write(bytes(size))
    assert spared.read() == body
    with path.open("r+b", buffering=0) as log:
        os.pwrite(log.fileno(), b"new", len(body) - 3)
        os.pwrite(log.fileno(), b"end", path.stat().st_size)
    with pytest.raises(BotoCoreError):
        cut.read()


def test_a_deleted_secret_stays_deleted_when_its_id_is_imported_again(gateway, bucket):
    def imported(secret):
        zabfs("s3", "key", "create", "moved", "--import", stdin=f"minioadmin\r\n{secret}\r\n".encode())
        return s3_client(gateway, Key({"AWS_ACCESS_KEY_ID": "minioadmin", "AWS_SECRET_ACCESS_KEY": secret}))

    old = imported("the-first-secret")
    old.put_object(Bucket=bucket, Key="k")
    zabfs("s3", "key", "delete", "moved")
    new = imported("the-second-secret")
    assert code_of(old.delete_object, Bucket=bucket, Key="k") in ("SignatureDoesNotMatch", "InvalidAccessKeyId")
    assert keys_in(new, bucket) == ["k"]
    zabfs("s3", "key", "delete", "moved")


def test_an_append_only_key_destroys_nothing(gateway, bucket):
    s3, at = s3_client(gateway, Key.create("adds", "--append-only", "--exempt", "locks/")), {"Bucket": bucket}
    upload = at | {"Key": "k", "UploadId": s3.create_multipart_upload(**at, Key="k")["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}]
    for name in ("k", "locks/1", "locks/1"):
        s3.put_object(**at, Key=name, Body=name.encode())
    rule = {"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 1}}
    assert {
        code_of(s3.put_object, **at, Key="k"),
        code_of(s3.copy_object, **at, Key="k", CopySource=f"{bucket}/locks/1"),
        code_of(s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts}),
        code_of(s3.delete_object, **at, Key="k"),
        code_of(s3.put_object_tagging, **at, Key="k", Tagging={"TagSet": []}),
        code_of(s3.put_bucket_lifecycle_configuration, **at, LifecycleConfiguration={"Rules": [rule]}),
    } == {"PreconditionFailed", "AccessDenied"}
    s3.delete_objects(**at, Delete={"Objects": [{"Key": "k"}, {"Key": "locks/1"}]})
    assert (keys_in(s3, bucket), get(s3, bucket, "k")) == (["k"], b"k")
    zabfs("s3", "key", "delete", "adds")


def test_health_and_the_access_log(start, key, bucket):
    own = start("s3", "--access-log")
    assert fetch(f"{own.url}/.health")[0] == 200
    _, headers, _ = fetch(s3_client(own, key).generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"}))
    assert headers["x-amz-request-id"] in own.log.read_text() and "Signature" not in own.log.read_text()
    unfinished = Raw(own, key, "PUT", f"/{bucket}/k", {"content-length": 2}).send(b"a")
    wait_until(lambda: own.metric('zabfs_s3_bytes_total{direction="received"'))
    own.process.terminate()
    wait_until(lambda: fetch(f"{own.url}/.health")[0] == 503)
    assert unfinished.send(b"b").outcome() == "ok"


def test_a_renewed_certificate_is_used(start, key, bucket, certificates, tmp_path):
    def install(name):
        for part in ("cert", "key"):
            (tmp_path / part).write_bytes((certificates / f"{name}-{part}.pem").read_bytes())

    install("client")
    own = start("s3", "--tls-cert", tmp_path / "cert", "--tls-key", tmp_path / "key")
    s3 = s3_client(own, key, certificates / "ca-cert.pem")
    with pytest.raises(BotoCoreError):
        s3.head_bucket(Bucket=bucket)
    install("server")
    s3.head_bucket(Bucket=bucket)
