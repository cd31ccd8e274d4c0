"""Multipart uploads."""

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from gateway import MIB, Raw, code_of, get, keys_in, noise
from support import wait_until, zabfs

PART = 5 * MIB + 1


class Upload:
    def __init__(self, s3, bucket, mount=None, key="d/k", **arguments):
        self.s3, self.parts = s3, {}
        self.id = s3.create_multipart_upload(Bucket=bucket, Key=key, **arguments)["UploadId"]
        self.at = {"Bucket": bucket, "Key": key, "UploadId": self.id}
        self.directory = mount and mount / "buckets" / bucket / ".zabfs-uploads" / self.id

    def put(self, number, body, **arguments):
        self.parts[number] = self.s3.upload_part(**self.at, PartNumber=number, Body=body, **arguments)["ETag"]

    def begin(self, gateway, key, number, size):
        """An attempt at a part that has sent its first bytes."""
        path = f"/{self.at['Bucket']}/{self.at['Key']}?partNumber={number}&uploadId={self.id}"
        return Raw(gateway, key, "PUT", path, {"content-length": size}).send(b"!" * 2 * MIB)

    def complete(self, numbers=None, **arguments):
        parts = [{"PartNumber": number, "ETag": self.parts[number]} for number in numbers or sorted(self.parts)]
        return self.s3.complete_multipart_upload(**self.at, MultipartUpload={"Parts": parts}, **arguments)


def test_equal_parts_become_the_object_without_a_copy(s3, bucket, a):
    upload, bodies = (
        Upload(s3, bucket, a, Metadata={"m": "1"}),
        [noise(PART, 1), noise(PART, 2), noise(PART, 3), b"end"],
    )
    with ThreadPoolExecutor() as pool:
        list(pool.map(upload.put, [4, 3, 2, 1], reversed(bodies)))
    data = (upload.directory / f"data-{PART}").stat().st_ino
    assert keys_in(s3, bucket, Delimiter="/") == []
    assert [entry["UploadId"] for entry in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [upload.id]
    pages = s3.get_paginator("list_parts").paginate(**upload.at, PaginationConfig={"PageSize": 3})
    assert [part["Size"] for page in pages for part in page["Parts"]] == [PART] * 3 + [3]
    etag = '"' + hashlib.md5(b"".join(hashlib.md5(body).digest() for body in bodies)).hexdigest() + '-4"'
    assert upload.complete(IfNoneMatch="*")["ETag"] == upload.complete(IfNoneMatch="*")["ETag"] == etag
    top = a / "buckets" / bucket
    assert ((top / "d/k").stat().st_ino, (top / "d/k").read_bytes(), os.listdir(top)) == (data, b"".join(bodies), ["d"])
    head = s3.head_object(Bucket=bucket, Key="d/k", PartNumber=2)
    assert (head["ETag"], head["PartsCount"], head["ContentLength"], head["Metadata"]) == (etag, 4, PART, {"m": "1"})
    assert get(s3, bucket, "d/k", PartNumber=4) == b"end"


def test_gaps_unequal_sizes_and_copied_parts(s3, bucket):
    upload, bodies = Upload(s3, bucket), {1: noise(PART, 1), 2: noise(PART, 2), 3: noise(PART + 7), 10_000: b"z"}
    for number, body in bodies.items():
        upload.put(number, body)
    assert code_of(upload.complete, numbers=[3, 1]) == "InvalidPartOrder"
    upload.put(9, b"small")
    assert code_of(upload.complete) == "EntityTooSmall"
    upload.complete([1, 3, 10_000])
    whole = bodies[1] + bodies[3] + b"z"
    assert get(s3, bucket, "d/k") == whole
    assert code_of(upload.put, number=1, body=b"") == "NoSuchUpload"
    copy = Upload(s3, bucket, key="copy")
    for number, span in [(1, f"3-{PART + 2}"), (2, "0-9")]:
        result = s3.upload_part_copy(
            **copy.at, PartNumber=number, CopySource=f"{bucket}/d/k", CopySourceRange=f"bytes={span}"
        )
        copy.parts[number] = result["CopyPartResult"]["ETag"]
    copy.complete()
    assert get(s3, bucket, "copy") == whole[3 : PART + 3] + whole[:10]


def test_neither_a_failed_retry_nor_a_stalled_attempt_damages_a_part(s3, gateway, key, bucket, a):
    upload, bodies = Upload(s3, bucket, a), [noise(PART, 1), noise(PART, 2)]
    upload.put(1, bodies[0])
    upload.begin(gateway, key, 1, PART).socket.close()
    stalled = upload.begin(gateway, key, 2, PART)
    wait_until((upload.directory / "part-00002").exists)
    upload.put(2, bodies[1])
    etag = upload.complete()["ETag"]
    assert stalled.send(b"!" * (PART - 2 * MIB)).outcome() == "NoSuchUpload"
    assert (get(s3, bucket, "d/k"), s3.head_object(Bucket=bucket, Key="d/k")["ETag"]) == (b"".join(bodies), etag)


def test_a_refused_completion_keeps_the_parts(s3, bucket):
    upload = Upload(s3, bucket)
    upload.put(1, noise(PART, 1))
    upload.put(2, noise(PART, 2))
    s3.put_object(Bucket=bucket, Key="d/k")
    assert code_of(upload.complete, numbers=[1], IfNoneMatch="*") == "PreconditionFailed"
    assert code_of(upload.complete, MpuObjectSize=1) == "InvalidRequest"
    upload.complete()
    assert get(s3, bucket, "d/k") == noise(PART, 1) + noise(PART, 2)


@pytest.mark.parametrize(("algorithm", "kind"), [("CRC64NVME", "FULL_OBJECT"), ("SHA256", "COMPOSITE")])
def test_checksums_of_parts_make_that_of_the_object(s3, bucket, algorithm, kind):
    upload, name = Upload(s3, bucket, ChecksumAlgorithm=algorithm, ChecksumType=kind), f"Checksum{algorithm}"
    upload.put(1, noise(PART), ChecksumAlgorithm=algorithm)
    upload.put(2, b"end", ChecksumAlgorithm=algorithm)
    other = s3.put_object(Bucket=bucket, Key="other", ChecksumAlgorithm=algorithm)[name]
    assert code_of(upload.complete, **{name: other}) == "BadDigest"
    checksum = upload.complete()[name]
    # The client verifies a checksum of the whole.
    got = s3.get_object(Bucket=bucket, Key="d/k")
    assert (got["Body"].read(), got[name], got["ChecksumType"]) == (noise(PART) + b"end", checksum, kind)
    assert checksum.endswith("-2") == (kind == "COMPOSITE")


def test_an_object_that_just_fits_its_quota_is_stored_and_its_parts_bypass_the_trash(s3, bucket, a):
    zabfs("quota", "set", a / "buckets" / bucket, "--bytes", str(2 * PART + MIB))
    zabfs("config", "set", "trash", "1d")
    far = Upload(s3, bucket)
    for number in (9, 10_000):
        far.put(number, noise(PART))
    assert code_of(far.put, number=1, body=noise(PART)) == "QuotaExceeded"
    s3.abort_multipart_upload(**far.at)
    upload, bodies = Upload(s3, bucket), [noise(PART, 1), noise(PART, 2), noise(MIB)]
    for number, body in enumerate(bodies, 1):
        upload.put(number, body)
    upload.complete()
    assert get(s3, bucket, "d/k") == b"".join(bodies)
    assert "zabfs-uploads" not in zabfs("trash", "list", "/")
    zabfs("config", "reset", "trash")


def test_uploads_expire_and_go_with_their_bucket(s3, start, bucket, a):
    uploads = [Upload(s3, bucket, key=key) for key in ["b/1", "a", "b/2", "a"]]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(uploads[0].put, range(1, 300), [b"x"] * 300))
    pages = list(
        s3.get_paginator("list_multipart_uploads").paginate(
            Bucket=bucket, Delimiter="/", PaginationConfig={"PageSize": 1}
        )
    )
    assert [entry["UploadId"] for page in pages for entry in page.get("Uploads", [])] == [uploads[1].id, uploads[3].id]
    assert pages[-1]["CommonPrefixes"] == [{"Prefix": "b/"}]
    expiring = start("s3", "--upload-expiry", "1s")
    wait_until(lambda: os.listdir(a / "buckets" / bucket) == [])
    expiring.stop()
    Upload(s3, bucket).put(1, b"x")
    s3.delete_bucket(Bucket=bucket)
