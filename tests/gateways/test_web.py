"""What web applications use: CORS, public reading, forms and expiry."""

import fcntl
import os
import socket
import subprocess
import time

import pytest
from gateway import (
    MIB,
    Key,
    code_of,
    fetch,
    get,
    keys_in,
    noise,
    public_policy,
    s3_client,
)
from support import wait_until, zabfs
from urllib3 import encode_multipart_formdata

ORIGIN = "https://app.test"
ALLOWED = "Access-Control-Allow-Origin"


def test_cors(start, key, bucket):
    def preflight(origin, method):
        return fetch(url, "OPTIONS", {"Origin": origin, "Access-Control-Request-Method": method})[0]

    s3 = s3_client(start("s3", "--cors-origin", "https://default.example"), key)
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"})
    assert (preflight("https://default.example", "PUT"), preflight(ORIGIN, "PUT")) == (200, 403)
    rules = [{"AllowedMethods": ["PUT", "GET"], "AllowedOrigins": ["https://*.test"], "ExposeHeaders": ["ETag"]}]
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    for bad in [
        rules * 101,
        [rules[0] | {"AllowedMethods": ["PATCH"]}],
        [rules[0] | {"ExposeHeaders": ["x" * 999] * 99}],
    ]:
        assert code_of(s3.put_bucket_cors, Bucket=bucket, CORSConfiguration={"CORSRules": bad}) != "ok"
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == rules
    assert [preflight(ORIGIN, "PUT"), preflight(ORIGIN, "DELETE"), preflight("https://default.example", "PUT")] == [
        200,
        403,
        403,
    ]
    for method, expected in [("PUT", 200), ("GET", 403)]:
        status, headers, _ = fetch(url, method, {"Origin": ORIGIN})
        assert (status, headers[ALLOWED], headers["Vary"]) == (expected, ORIGIN, "Origin")


def test_strangers_read_only_what_policy_and_modes_allow(s3, gateway, bucket, b):
    url, directory = f"{gateway.url}/{bucket}", b / "buckets" / bucket
    for name in ("p/cat.png", "p/secret", "p/closed/f", "other"):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(b"x")
    limited = s3_client(gateway, Key.create("one", "--bucket", bucket))
    assert code_of(limited.put_bucket_policy, Bucket=bucket, Policy=public_policy(bucket)) == "AccessDenied"
    zabfs("s3", "key", "delete", "one")
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket, "p/"))
    assert code_of(s3.put_bucket_policy, Bucket=bucket, Policy="{") == "MalformedPolicy"
    (directory / "p/secret").chmod(0o640)
    (directory / "p/closed").chmod(0o750)
    status, headers, _ = fetch(f"{url}/p/cat.png?v=2")
    assert (status, headers["Content-Type"], headers["X-Content-Type-Options"]) == (200, "image/png", "nosniff")
    for path in ("", "p/secret", "p/closed/f", "p/absent", "other", "p/../other", "p/cat.png?tagging"):
        assert fetch(f"{url}/{path}")[0] == 403, path
    signed = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "other"})
    assert fetch(signed.replace("other", "p/cat.png"))[0] == fetch(f"{url}/p/cat.png", "DELETE")[0] == 403
    assert [code_of(s3.put_object, Bucket=bucket, Key=k, ACL="public-read") for k in ("p/k", "k")] == [
        "ok",
        "NotImplemented",
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket, lists=True))
    listing = fetch(url)[2]
    assert b"cat.png" in listing and b"closed/f" not in listing and fetch(f"{url}/absent")[0] == 404
    s3.put_object(Bucket=bucket, Key="made/a")
    (directory / "made").chmod(0o700)
    s3.delete_object(Bucket=bucket, Key="made/a")
    s3.put_object(Bucket=bucket, Key="made/b")
    assert fetch(f"{url}/made/b")[0] == 403
    s3.put_object(Bucket=bucket, Key="p/secret")
    assert fetch(f"{url}/p/secret")[0] == 403
    subprocess.run(["setfacl", "-dm", "o::-", directory / "p"], check=True)
    for name in ("p/secret", "made/c", "p/cat.png", "p/new", "p/deep/new"):
        assert code_of(s3.put_object, Bucket=bucket, Key=name, ACL="public-read") == "NotImplemented"
    renamed = directory.rename(f"{directory}-renamed")
    assert fetch(f"{url}-renamed/p/cat.png")[0] == 403
    renamed.rename(directory)
    assert fetch(f"{url}/p/cat.png")[0] == 200
    s3.delete_bucket_policy(Bucket=bucket)
    assert fetch(f"{url}/p/cat.png")[0] == 403


def test_idle_strangers_keep_out_no_key(start, key, bucket):
    crowded = start("s3")
    idle = [socket.create_connection(("127.0.0.1", crowded.port)) for _ in range(1030)]
    s3_client(crowded, key).head_bucket(Bucket=bucket)
    for connection in idle:
        connection.close()


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_forms(gateway, key, bucket, version):
    def post(data, cut=0, **changed):
        body, media = encode_multipart_formdata(form["fields"] | changed | {"file": ("a b.txt", data)})
        return fetch(form["url"], "POST", {"Content-Type": media}, body[: len(body) - cut])[0]

    s3 = s3_client(gateway, key, signature_version=version)
    fields = {"Content-Type": "text/plain", "x-amz-meta-a": "${filename}", "success_action_status": "201"}
    conditions = [["content-length-range", 1, 9 * MIB], *({name: value} for name, value in fields.items())]
    form = s3.generate_presigned_post(bucket, "up/${filename}", fields, conditions)
    assert [post(b""), post(noise(9 * MIB + 1)), post(noise(MIB), cut=50), post(b"x", key="x" * 30_000)] == [400] * 4
    assert [post(b"x", key="elsewhere"), post(b"x", unlisted="1"), post(b"x", policy="e30=")] == [403] * 3
    assert keys_in(s3, bucket) == []
    for data in (b"\r\n--", noise(9 * MIB)):
        assert post(data) == 201 and get(s3, bucket, "up/a b.txt") == data
    head = s3.head_object(Bucket=bucket, Key="up/a b.txt")
    assert (head["ContentType"], head["Metadata"]) == ("text/plain", {"a": "a b.txt"})
    form = s3.generate_presigned_post(bucket, "page.html")
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket))
    assert post(b"x") == 204 and fetch(f"{form['url']}/page.html")[1]["Content-Type"] == "application/octet-stream"


def test_expiry_deletes_only_what_a_rule_names(start, s3, bucket, a):
    def rule(name, conditions, days=1, status="Enabled"):
        return {"ID": name, "Status": status, "Filter": conditions, "Expiration": {"Days": days}}

    rules = [
        rule("restored", {"Prefix": "old/"}, 10_000),
        rule("off", {"Prefix": ""}, status="Disabled"),
        rule("tagged", {"And": {"Prefix": "t", "Tags": [{"Key": "a", "Value": "1"}], "ObjectSizeGreaterThan": 1}}),
        rule("all", {"Prefix": "z/"}) | {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}},
    ]
    kept = {"old/f": (b"", ""), "t-other": (b"xx", "a=2"), "t-small": (b"x", "a=1"), "zz": (b"xx", "a=1")}
    for name, (body, tags) in (kept | {"t-named": (b"xx", "a=1&b=2"), "z/d/f": (b"", "")}).items():
        s3.put_object(Bucket=bucket, Key=name, Body=body, Tagging=tags)
    os.utime(a / "buckets" / bucket / "old/f", (1, 1))
    for name in ("kept", "z/upload"):
        s3.create_multipart_upload(Bucket=bucket, Key=name)
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
    for bad in (rule("zero", {}, 0), rule("none", {"And": {}}), rule("two", {"Prefix": "a", "ObjectSizeLessThan": 5})):
        assert (
            code_of(s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration={"Rules": [bad]})
            != "ok"
        )
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
    assert 'rule-id="all"' in s3.head_object(Bucket=bucket, Key="z/d/f")["Expiration"]
    with (a / "buckets" / bucket / "z/a").open("w") as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        s3.put_object(Bucket=bucket, Key="z/later")
        start("s3", "--lifecycle-day", "1")
        wait_until(lambda: keys_in(s3, bucket, Prefix="z/") == ["z/a"])
    wait_until(lambda: keys_in(s3, bucket) == list(kept))
    wait_until(lambda: [upload["Key"] for upload in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["kept"])


def test_a_restored_copy_is_private_and_does_not_expire(s3, bucket, a):
    rule = {"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 999}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket))
    directory, copy = a / "buckets" / bucket, f"{bucket}-copy"
    zabfs("snapshot", "create", directory, "one")
    s3.delete_bucket_policy(Bucket=bucket)
    zabfs("snapshot", "restore", directory, "one", "--to", directory.with_name(copy))
    zabfs("snapshot", "restore", directory, "one")
    assert [code_of(s3.get_bucket_policy, Bucket=name) for name in (bucket, copy)] == ["ok", "NoSuchBucketPolicy"]
    assert s3.get_bucket_lifecycle_configuration(Bucket=copy)["Rules"][0]["Status"] == "Disabled"


@pytest.mark.parametrize("restored", ["rule", "directory", "by mv"])
def test_days_count_from_a_restore(start, s3, bucket, a, restored):
    def expire(prefix):
        rule = {"Status": "Enabled", "Prefix": prefix, "Expiration": {"Days": 2}}
        s3.put_object(Bucket=bucket, Key=f"{prefix}/f")
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    expire("old")
    zabfs("snapshot", "create", a / "buckets" / bucket, "one")
    if restored != "rule":
        (a / "buckets" / bucket / "old").rename(a / "buckets" / bucket / "safe")
    expire("younger" if restored == "rule" else "old")
    start("s3", "--lifecycle-day", "1")
    wait_until(lambda: len(keys_in(s3, bucket)) == 1)
    before = time.time()
    if restored == "by mv":
        (a / "buckets" / bucket / "safe").rename(a / "buckets" / bucket / "older")
    else:
        zabfs("snapshot", "restore", a / "buckets" / bucket, "one")
    wait_until(lambda: not keys_in(s3, bucket))
    assert time.time() >= before + 2


def test_a_bucket_from_the_trash_expires_only_in_its_place(s3, bucket, a):
    rule = {"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 999}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    zabfs("config", "set", "trash", "1d")
    for name, status in [(bucket, "Enabled"), (f"{bucket}-copy", "Disabled")]:
        (a / "buckets" / bucket).rmdir()
        zabfs("trash", "restore", f"/buckets/{bucket}", "--to", f"/buckets/{name}")
        assert s3.get_bucket_lifecycle_configuration(Bucket=name)["Rules"][0]["Status"] == status
    zabfs("config", "set", "trash", "off")


def test_an_inner_root_hides_its_uploads_and_can_be_replaced(start, key, s3, bucket, a):
    root = a / "buckets" / bucket / "root"
    server = start("s3", "--root", f"/buckets/{bucket}/root")
    inner = s3_client(server, key)
    root.rmdir()
    assert fetch(f"{server.url}/.health")[0] == 503
    (root / "inner").mkdir(parents=True)
    wait_until(lambda: fetch(f"{server.url}/.health")[0] == 200)
    upload = inner.create_multipart_upload(Bucket="inner", Key="k")["UploadId"]
    inner.upload_part(Bucket="inner", Key="k", UploadId=upload, PartNumber=1, Body=b"x")
    (part,) = root.rglob("part-*")
    s3.delete_object(Bucket=bucket, Key=str(part.relative_to(root.parent)))
    assert part.exists() and keys_in(s3, bucket) == []
    root.rename(root.with_name("old"))
    root.mkdir()
    wait_until(lambda: not inner.list_buckets()["Buckets"])
