"""Objects and listings, and the files that they are."""

import base64
import datetime
import hashlib
import os
import random
import shutil
import subprocess
import urllib.request

import pytest
from botocore.exceptions import ResponseStreamingError
from gateway import MIB, Key, code_of, get, keys_in, noise, s3_client
from support import error_of, failure, wait_until, zabfs


@pytest.mark.parametrize("size", [0, 5, 16384, 16385, 3 * MIB + 1])
def test_an_object_is_a_file(s3, bucket, mount, size):
    body, path = noise(size), mount / "buckets" / bucket / "d/e/f"
    assert not path.exists()
    etag = s3.put_object(Bucket=bucket, Key="d/e/f", Body=body)["ETag"]
    assert etag == f'"{hashlib.md5(body).hexdigest()}"'
    assert path.read_bytes() == body == get(s3, bucket, "d/e/f")
    if size:
        assert get(s3, bucket, "d/e/f", Range="bytes=1-3") == body[1:4]
        assert get(s3, bucket, "d/e/f", Range=f"bytes=-{size // 2}") == body[-(size // 2) :]
    assert code_of(s3.get_object, Bucket=bucket, Key="d/e/f", Range=f"bytes={size}-") == "InvalidRange"
    with path.open("rb") as old:
        s3.put_object(Bucket=bucket, Key="d/e/f", Body=b"new")
        assert (old.read(), path.read_bytes()) == (body, b"new")
    s3.delete_object(Bucket=bucket, Key="d/e/f")
    assert os.listdir(mount / "buckets" / bucket) == []
    s3.delete_bucket(Bucket=bucket)


@pytest.mark.parametrize("size", [100, 100_000])
def test_the_etag_follows_the_bytes(s3, bucket, mount, size):
    def head(key):
        return s3.head_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED")

    top = mount / "buckets" / bucket
    put = s3.put_object(Bucket=bucket, Key="old", Body=noise(size), ContentType="text/plain")
    (top / "old").rename(top / "f")
    (top / "f").chmod(0o600)
    assert (head("f")["ETag"], head("f")["ChecksumCRC32"]) == (put["ETag"], put["ChecksumCRC32"])
    assert os.listxattr(top / "f") == []
    assert error_of(os.setxattr, top / "f", "system.zabfs.object", b"") == "ENOTSUP"
    subprocess.run(["cp", "-a", top / "f", top / "copy"], check=True)
    seen, before = {put["ETag"], head("copy")["ETag"]}, (top / "f").stat()
    with (top / "f").open("r+b", buffering=0) as file:
        for byte in (b"x", b"y"):
            os.pwrite(file.fileno(), byte, 0)
            os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
            seen.add(head("f")["ETag"])
            assert get(s3, bucket, "f")[:1] == byte
    assert len(seen) == 4 and head("f")["ETag"].endswith('-1"')
    assert "ChecksumCRC32" not in head("f") and head("f")["ContentType"] == "text/plain"


def test_a_download_is_cut_if_a_mount_overwrites_the_file_but_not_if_it_is_replaced(s3, bucket, a):
    body = noise(24 * MIB)
    s3.put_object(Bucket=bucket, Key="f", Body=body)
    stream = s3.get_object(Bucket=bucket, Key="f")["Body"]
    s3.copy_object(Bucket=bucket, Key="g", CopySource=f"{bucket}/f")
    s3.put_object(Bucket=bucket, Key="f", Body=b"new")
    assert stream.read() == body
    stream = s3.get_object(Bucket=bucket, Key="g")["Body"]
    with (a / "buckets" / bucket / "g").open("r+b") as file:
        file.write(b"x")
    with pytest.raises(ResponseStreamingError):
        stream.read()


def test_keys_are_paths(s3, bucket, mount):
    top = mount / "buckets" / bucket
    for key in ["a//b", "/a", "a/./b", "a/../../other/b", "n" * 256, "a\0", ".zabfs-uploads/x"]:
        assert code_of(s3.put_object, Bucket=bucket, Key=key) == "InvalidArgument", key
    assert code_of(s3.put_object, Bucket=bucket, Key="d/", Body=b"x") == "InvalidArgument"
    for key in ["file", "dir/f", "marker/", "marker/f"]:
        s3.put_object(Bucket=bucket, Key=key)
    (top / "made").mkdir()
    (top / "link").symlink_to("file")
    (top / "way").symlink_to("dir")
    os.mkfifo(top / "fifo")
    os.close(os.open(os.fsencode(top) + b"/\xff", os.O_CREAT))
    for key in ["file/x", "file/", "dir", "link", "way/x"]:
        assert code_of(s3.put_object, Bucket=bucket, Key=key) == "KeyConflict", key
    for key in ["dir", "dir/", "file/", "file/x", "link", "way/f", "fifo", "made/"]:
        assert code_of(s3.get_object, Bucket=bucket, Key=key) == "NoSuchKey", key
        s3.delete_object(Bucket=bucket, Key=key)
    assert keys_in(s3, bucket) == ["dir/f", "file", "marker/", "marker/f"]
    assert keys_in(s3, bucket, Delimiter="/") == ["dir/", "file", "made/", "marker/"]
    s3.put_object(Bucket=bucket, Key="made/f")
    s3.delete_objects(
        Bucket=bucket, Delete={"Objects": [{"Key": key} for key in ["dir/f", "file", "marker/f", "made/f"]]}
    )
    assert keys_in(s3, bucket, Delimiter="/") == ["made/", "marker/"]
    s3.delete_object(Bucket=bucket, Key="marker/")
    assert code_of(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty" and (top / "made").is_dir()
    for name in set(os.listdir(top)) - {"made"}:
        (top / name).unlink()
    s3.delete_bucket(Bucket=bucket)
    assert not top.exists()


def test_listings_are_in_the_order_of_the_keys_and_names_stay_text(s3, bucket, b):
    names = ["a-1", "a.b/c", "a/x", "a0", "a b", "a+b", "<&>\"'", "%41", "é/😀", " ", "\r\n", "\x01", "a/y/z", "a!/b"]
    for name in random.Random(1).sample(names, len(names)):
        (b / "buckets" / bucket / name).parent.mkdir(parents=True, exist_ok=True)
        (b / "buckets" / bucket / name).write_text("x")
    for size in (1, 3, 1000):
        assert keys_in(s3, bucket, PaginationConfig={"PageSize": size}) == sorted(names)
        rolled = keys_in(s3, bucket, Prefix="a", Delimiter="/", PaginationConfig={"PageSize": size})
        assert rolled == ["a b", "a!/", "a+b", "a-1", "a.b/", "a/", "a0"]
    pages = s3.get_paginator("list_objects").paginate(Bucket=bucket, PaginationConfig={"PageSize": 2})
    assert [entry["Key"] for page in pages for entry in page["Contents"]] == sorted(names)
    versions = s3.list_object_versions(Bucket=bucket)["Versions"]
    assert [(entry["Key"], entry["VersionId"], entry["Size"]) for entry in versions] == [
        (name, "null", 1) for name in sorted(names)
    ]
    assert keys_in(s3, bucket, StartAfter="a-1", Prefix="a") == ["a.b/c", "a/x", "a/y/z", "a0"]
    names.remove("\x01")
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": name} for name in names]})["Deleted"]
    assert ([entry["Key"] for entry in deleted], keys_in(s3, bucket)) == (names, ["\x01"])


def test_conditions(s3, bucket):
    at = {"Bucket": bucket, "Key": "k"}
    assert code_of(s3.put_object, **at, IfMatch="x") == "NoSuchKey"
    etag = s3.put_object(**at, Body=b"1", IfNoneMatch="*")["ETag"]
    modified, second = s3.head_object(**at)["LastModified"], datetime.timedelta(seconds=1)
    for condition, code in [
        ({"IfMatch": etag, "IfUnmodifiedSince": modified - second}, "ok"),
        ({"IfMatch": '"x"'}, "PreconditionFailed"),
        ({"IfNoneMatch": etag}, "304"),
        ({"IfModifiedSince": modified}, "304"),
        ({"IfModifiedSince": modified - second, "IfUnmodifiedSince": modified}, "ok"),
        ({"IfUnmodifiedSince": modified - second}, "PreconditionFailed"),
    ]:
        assert code_of(s3.get_object, **at, **condition) == code, condition
    for body in (b"2", noise(MIB)):
        assert code_of(s3.put_object, **at, Body=body, IfNoneMatch="*") == "PreconditionFailed"
        assert code_of(s3.put_object, **at, Body=body, IfMatch='"x"') == "PreconditionFailed"
    assert code_of(s3.delete_object, **at, IfMatch='"x"') == "PreconditionFailed"
    assert (
        code_of(s3.copy_object, Bucket=bucket, Key="c", CopySource=f"{bucket}/k", CopySourceIfNoneMatch=etag)
        == "PreconditionFailed"
    )
    assert (get(s3, bucket, "k"), keys_in(s3, bucket)) == (b"1", ["k"])
    s3.delete_object(**at, IfMatch=s3.put_object(**at, Body=b"3", IfMatch=etag)["ETag"])
    assert keys_in(s3, bucket) == []


@pytest.mark.parametrize("size", [10, 2 * MIB])
def test_headers_tags_checksums_and_copies(s3, bucket, size):
    def labels(key):
        head = s3.head_object(Bucket=bucket, Key=key)
        return head["Metadata"], head["ContentType"], s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]

    body, given = (
        noise(size),
        {"Metadata": {"m": "<1>"}, "ContentType": "a/b", "CacheControl": "no-cache", "Tagging": "t=a%20b"},
    )
    for algorithm in ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]:
        put = s3.put_object(Bucket=bucket, Key="k", Body=body, ChecksumAlgorithm=algorithm, **given)
        got = s3.get_object(Bucket=bucket, Key="k", ResponseContentType="c/d")
        assert (got["Body"].read(), got[f"Checksum{algorithm}"]) == (body, put[f"Checksum{algorithm}"])
        assert (got["ContentType"], got["CacheControl"], got["TagCount"]) == ("c/d", "no-cache", 1)
    assert "ChecksumSHA256" not in s3.get_object(Bucket=bucket, Key="k", Range="bytes=0-1")
    assert s3.copy_object(Bucket=bucket, Key="c", CopySource=f"{bucket}/k")["CopyObjectResult"]["ETag"] == put["ETag"]
    assert (get(s3, bucket, "c"), labels("c")) == (body, ({"m": "<1>"}, "a/b", [{"Key": "t", "Value": "a b"}]))
    copied = s3.copy_object(Bucket=bucket, Key="d", CopySource=f"{bucket}/k", ChecksumAlgorithm="SHA1")[
        "CopyObjectResult"
    ]
    assert base64.b64decode(copied["ChecksumSHA1"]) == hashlib.sha1(body).digest()
    assert code_of(s3.copy_object, Bucket=bucket, Key="c", CopySource=f"{bucket}/c") == "InvalidRequest"
    s3.copy_object(Bucket=bucket, Key="c", CopySource=f"{bucket}/c", MetadataDirective="REPLACE", ContentType="e/f")
    s3.put_object_tagging(Bucket=bucket, Key="c", Tagging={"TagSet": [{"Key": "u", "Value": ""}]})
    assert (labels("c"), s3.head_object(Bucket=bucket, Key="c")["ETag"]) == (
        ({}, "e/f", [{"Key": "u", "Value": ""}]),
        put["ETag"],
    )


def test_a_bucket_answers_as_a_private_one_without_features(s3, bucket):
    assert s3.get_bucket_location(Bucket=bucket)["LocationConstraint"] is None
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
    assert [grant["Permission"] for grant in s3.get_bucket_acl(Bucket=bucket)["Grants"]] == ["FULL_CONTROL"]
    assert code_of(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    assert code_of(s3.get_bucket_cors, Bucket=bucket) == "NoSuchCORSConfiguration"
    assert code_of(s3.get_bucket_website, Bucket=bucket) == "NotImplemented"
    assert code_of(s3.put_object, Bucket=bucket, Key="k", ServerSideEncryption="AES256") == "NotImplemented"
    assert code_of(s3.get_object, Bucket=bucket, Key="k", VersionId="1") == "NotImplemented"
    assert code_of(s3.create_bucket, Bucket=bucket) == "BucketAlreadyOwnedByYou"
    assert code_of(s3.create_bucket, Bucket="No_Good") == "InvalidBucketName"
    assert code_of(s3.list_objects_v2, Bucket="missing") == "NoSuchBucket"


def test_an_access_key_opens_only_its_buckets_until_it_is_deleted(s3, gateway, bucket, a):
    s3.create_bucket(Bucket=f"{bucket}-other")
    s3.put_object(Bucket=f"{bucket}-other", Key="secret")
    own = s3_client(gateway, Key.create("own", "--bucket", bucket, "--owner", "12:34"))
    reader = s3_client(gateway, Key.create("reader", "--read-only"))
    assert "exists" in failure("s3", "key", "create", "own")
    own.put_object(Bucket=bucket, Key="d/k", Body=noise(20_000))
    for path in (a / "buckets" / bucket / "d", a / "buckets" / bucket / "d/k"):
        assert (path.stat().st_uid, path.stat().st_gid) == (12, 34)
        path.chmod(0)
    assert get(reader, bucket, "d/k") == noise(20_000)
    assert [entry["Name"] for entry in own.list_buckets()["Buckets"]] == [bucket]
    assert code_of(own.get_object, Bucket=f"{bucket}-other", Key="secret") == "AccessDenied"
    assert code_of(own.copy_object, Bucket=bucket, Key="k", CopySource=f"{bucket}-other/secret") == "AccessDenied"
    assert code_of(own.create_bucket, Bucket="new") == code_of(own.delete_bucket, Bucket=bucket) == "AccessDenied"
    assert code_of(reader.delete_object, Bucket=bucket, Key="d/k") == "AccessDenied"
    assert [line.split()[2:] for line in zabfs("s3", "key", "list").splitlines() if line.startswith("own")] == [
        ["read-write", "12:34", bucket]
    ]
    zabfs("s3", "key", "delete", "own")
    assert code_of(own.get_object, Bucket=bucket, Key="d/k") == "InvalidAccessKeyId"


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_presigned_urls(gateway, key, bucket, version):
    client, at = s3_client(gateway, key, signature_version=version), {"Bucket": bucket, "Key": "a b"}
    subprocess.run(["curl", "-sSf", "-T", __file__, client.generate_presigned_url("put_object", at)], check=True)
    with (
        urllib.request.urlopen(client.generate_presigned_url("get_object", at)) as response,
        open(__file__, "rb") as file,
    ):
        assert response.read() == file.read()


def test_tls_and_chunked_bodies(start, key, bucket, certificates):
    assert "--insecure" in failure("s3", "--listen", ":9000")
    secure = start("s3", "--tls-cert", certificates / "server-cert.pem", "--tls-key", certificates / "server-key.pem")
    client, body = s3_client(secure, key, certificates / "ca-cert.pem"), noise(2 * MIB + 5)
    client.put_object(Bucket=bucket, Key="k", Body=body, ContentEncoding="gzip")
    got = client.get_object(Bucket=bucket, Key="k")
    assert (got["Body"].read(), got["ContentEncoding"]) == (body, "gzip")
    assert secure.metric('zabfs_s3_request_duration_seconds_count{operation="put_object"}') == 1
    assert secure.metric('zabfs_s3_bytes_total{direction="sent"}') == len(body)
    secure.stop()


def test_quotas_trash_and_snapshots_apply(s3, bucket, a):
    top = a / "buckets" / bucket
    zabfs("quota", "set", top, "--bytes", "1M")
    zabfs("config", "set", "trash", "1d")
    s3.put_object(Bucket=bucket, Key="d/k", Body=noise(900_000))
    zabfs("snapshot", "create", top, "before")
    for size in (200_000, 8 * MIB):
        assert code_of(s3.put_object, Bucket=bucket, Key="e/k", Body=noise(size)) == "QuotaExceeded"
    s3.put_object(Bucket=bucket, Key="d/k", Body=noise(900_000, 1))
    s3.delete_object(Bucket=bucket, Key="d/k")
    assert (os.listdir(top), (top / ".snap/before/d/k").read_bytes()) == ([], noise(900_000))
    zabfs("trash", "restore", top / "d")
    assert get(s3, bucket, "d/k") == noise(900_000, 1)
    zabfs("config", "reset", "trash")
    zabfs("snapshot", "delete", top, "before")
    shutil.rmtree(top)
    wait_until(lambda: "clean" in zabfs("fsck"))


def test_a_restore_and_an_import_keep_headers_and_tags(s3, bucket, a, tmp_path):
    def shown(bucket):
        heads = [s3.head_object(Bucket=bucket, Key=key) for key in bodies]
        tags = s3.get_object_tagging(Bucket=bucket, Key="d/deleted")["TagSet"]
        return [(head["ETag"], head["ContentType"], head["Metadata"]) for head in heads], tags

    top, bodies = a / "buckets" / bucket, {"d/deleted": b"old", "replaced": b"old", "edited": noise(MIB), "folder/": b""}
    for key, body in bodies.items():
        s3.put_object(Bucket=bucket, Key=key, Body=body, ContentType="text/html", Metadata={"key": "wrapped"}, Tagging="a=b")
    before = shown(bucket)
    zabfs("snapshot", "create", top, "good")
    for key in ("d/deleted", "folder/"):
        s3.delete_object(Bucket=bucket, Key=key)
    s3.put_object(Bucket=bucket, Key="replaced", Body=b"new")
    (top / "edited").write_bytes(b"new")
    zabfs("snapshot", "restore", top, "good")
    zabfs("snapshot", "restore", top, "good", "--to", f"{top}-copy")
    zabfs("snapshot", "mirror", top, tmp_path / "mirror")
    zabfs("snapshot", "import", tmp_path / "mirror", f"{top}-import")
    assert [shown(bucket + suffix) for suffix in ("", "-copy", "-import")] == [before] * 3
