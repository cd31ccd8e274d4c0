"""A cluster whose data servers have little room."""

import errno
import os

import nbd
import pytest
from gateway import MIB, code_of, get, keys_in, noise, used_bytes
from support import wait_until

PART = noise(8 * MIB)


def upload_until_full(s3, bucket):
    """The upload's arguments, and the parts that it has."""
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    for number in range(1, 200):
        code = code_of(s3.upload_part, **upload, PartNumber=number, Body=PART)
        if code != "ok":
            break
    assert code == "InsufficientStorage"
    parts = [{"PartNumber": part["PartNumber"], "ETag": part["ETag"]} for part in s3.list_parts(**upload)["Parts"]]
    assert len(parts) == number - 1
    return upload, parts


def test_nothing_is_lost_and_both_gateways_go_on_when_there_is_room(start, s3, bucket, a):
    image = a / "disk.img"
    image.touch()
    os.truncate(image, 1024 * MIB)
    disk = nbd.NBD()
    disk.connect_uri(start("nbd", image).url)
    disk.pwrite(PART, 0)
    s3.put_object(Bucket=bucket, Key="old", Body=PART)
    upload, parts = upload_until_full(s3, bucket)

    assert code_of(s3.put_object, Bucket=bucket, Key="old", Body=noise(32 * MIB, 1)) == "InsufficientStorage"
    with pytest.raises(nbd.Error) as refused:
        disk.pwrite(bytes(32 * MIB), 64 * MIB)
    assert refused.value.errnum == errno.ENOSPC
    disk.pwrite(b"x" * 4096, 0)
    disk.flush()
    assert disk.pread(len(PART), 0) == b"x" * 4096 + PART[4096:]
    assert (keys_in(s3, bucket), get(s3, bucket, "old")) == (["old"], PART)

    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert get(s3, bucket, "parts") == PART * len(parts)
    s3.delete_object(Bucket=bucket, Key="parts")
    wait_until(lambda: used_bytes() < 3 * 64 * MIB)
    wait_until(lambda: code_of(s3.put_object, Bucket=bucket, Key="new", Body=PART) == "ok")
    disk.pwrite(PART, 64 * MIB, nbd.CMD_FLAG_FUA)
    assert disk.pread(len(PART), 64 * MIB) == get(s3, bucket, "new") == PART
