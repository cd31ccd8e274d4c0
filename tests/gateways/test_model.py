"""Every operation and parameter that botocore knows is carried out, or refused without a change."""

import datetime
import re
from pathlib import Path

from botocore import xform_name
from botocore.exceptions import ClientError
from gateway import public_policy, s3_client

MANUAL = (Path(__file__).parents[2] / "docs/use/S3.md").read_text()
SUPPORTED = set(re.findall(r"`([A-Z]\w+)`", MANUAL.split("## Calls")[1].split("###")[0]))
# Older names of supported calls.
ALIASES = {"GetBucketLifecycle", "PutBucketLifecycle"}
TAGS = {"TagSet": [{"Key": "a", "Value": "b"}]}
CORS = {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}
RULES = {"Rules": [{"Status": "Enabled", "Prefix": "tmp/", "Expiration": {"Days": 9}}]}
# A call that ignored one of these would do something else than S3.
NEVER_IGNORED = re.compile("SSE|ServerSide|Grant|ObjectLock|^VersionId|Expected|WriteOffset|IfMatch[A-Z]")


def sample(shape):
    match shape.type_name:
        case "structure":
            names = shape.required_members or list(shape.members)[:1]
            return {name: sample(shape.members[name]) for name in names}
        case "list":
            return [sample(shape.member)]
        case "string":
            return shape.enum[0] if shape.enum else "x" * shape.metadata.get("min", 1) or "x"
        case "timestamp":
            return datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)
    return {"map": {"a": "b"}, "blob": b"new", "boolean": True}.get(shape.type_name, 1)


class Subject:
    """A bucket with one of everything."""

    def __init__(self, s3, bucket):
        self.s3, self.bucket = s3, bucket
        self.reset()

    def reset(self):
        s3, at = self.s3, {"Bucket": self.bucket}
        for upload in s3.list_multipart_uploads(**at).get("Uploads", []):
            s3.abort_multipart_upload(**at, Key="k", UploadId=upload["UploadId"])
        s3.put_object(**at, Key="k", Body=b"old", Tagging="old=1")
        s3.put_bucket_cors(**at, CORSConfiguration=CORS)
        s3.put_bucket_policy(**at, Policy=public_policy(self.bucket, "old/"))
        s3.put_bucket_tagging(**at, Tagging=TAGS)
        s3.put_bucket_lifecycle_configuration(**at, LifecycleConfiguration=RULES)
        upload = s3.create_multipart_upload(**at, Key="k")["UploadId"]
        part = s3.upload_part(**at, Key="k", UploadId=upload, PartNumber=1, Body=b"part")
        self.values = at | {
            "Key": "k",
            "UploadId": upload,
            "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]},
            "CopySource": f"{self.bucket}/k",
            "MetadataDirective": "REPLACE",
            "Delete": {"Objects": [{"Key": "k"}]},
            "Policy": public_policy(self.bucket),
            "CORSConfiguration": CORS,
            "LifecycleConfiguration": RULES,
            "ACL": "private",
        }

    def arguments(self, shape):
        needed = [*shape.required_members, *(name for name in self.values if name in shape.members)]
        return {name: self.values.get(name) or sample(shape.members[name]) for name in needed}


def state(directory):
    """Each change of an object, an upload or a setting changes a ctime."""
    paths = [directory.parent, directory, *directory.rglob("*")]
    return {path: path.stat().st_ctime_ns for path in paths}


def test_every_operation_and_parameter(gateway, key, bucket, a):
    def send(name, arguments):
        before, spare = state(directory), directory.with_name(f"{bucket}-spare")
        if name in ("CreateBucket", "DeleteBucket"):
            spare.mkdir(exist_ok=True)
            if name == "CreateBucket":
                spare.rmdir()
            before, arguments = state(directory), arguments | {"Bucket": spare.name}
        try:
            getattr(s3, xform_name(name))(**arguments)
        except ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            assert (status < 500 or status == 501) and state(directory) == before, (name, arguments, error)
            return status
        if re.match("Delete|Abort|Complete|UploadPart", name):
            subject.reset()
        return 200

    s3, directory = s3_client(gateway, key, inject_host_prefix=False), a / "buckets" / bucket
    subject, model, wrong = Subject(s3, bucket), s3.meta.service_model, []
    assert len(SUPPORTED) > 40 and SUPPORTED <= set(model.operation_names)
    for name in model.operation_names:
        shape, is_supported = model.operation_model(name).input_shape, name in SUPPORTED | ALIASES
        status = send(name, subject.arguments(shape))
        is_absent_setting = name in ("GetBucketEncryption", "GetObjectLockConfiguration")
        if status != (200 if is_supported else 404 if is_absent_setting else 501):
            wrong.append((name, status))
        # A wrong length would only make the gateway wait for the body.
        for member in shape.members.keys() - subject.arguments(shape).keys():
            value = 0 if member == "ContentLength" else sample(shape.members[member])
            status = send(name, subject.arguments(shape) | {member: value})
            if status == 200 and (not is_supported or NEVER_IGNORED.search(member)):
                wrong.append((name, member))
    assert not wrong, str(wrong)
