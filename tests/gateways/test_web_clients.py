"""Clients that are slow to install or to start; `scripts/install-tools clients` has them."""

import os
import sys
from pathlib import Path

from browser import chromium
from gateway import MIB, fetch, get, public_policy, s3_client
from test_s3_clients import run

__all__ = ["run"]
TOOLS = Path(sys.prefix).parent
os.environ["PATH"] += f":{TOOLS}/clients/bin"


def test_javascript_sdk(run):
    run(f"""
        export NODE_PATH={TOOLS}/sdk/node_modules AWS_REGION=us-east-1
        AWS_ENDPOINT_URL=${{AWS_ENDPOINT_URL/127.0.0.1/localhost}} node {Path(__file__).with_name("sdk.cjs")} $B-new $B""")


def test_s3cmd(run):
    run("""
        host=${AWS_ENDPOINT_URL#http://}; s3() { s3cmd --no-ssl --host $host --host-bucket $host "$@"; }
        s3 mb s3://$B-new; s3 ls | grep $B-new; s3 rb s3://$B-new
        s3 sync source/ s3://$B; diff -r source $D; s3 info s3://$B/a0
        s3 mv "s3://$B/a/x y" s3://$B/moved; s3 expire s3://$B --expiry-days 9 --expiry-prefix tmp/
        s3 sync s3://$B back/; diff -r back $D; s3 rb --recursive --force s3://$B""")


def test_s5cmd(run):
    run("""
        export S3_ENDPOINT_URL=$AWS_ENDPOINT_URL
        s5cmd sync source/ s3://$B/; diff -r source $D
        s5cmd mv "s3://$B/a/x y" s3://$B/moved; s5cmd cp "s3://$B/*" back/; diff -r back $D""")


def test_mc(run):
    run("""
        mc alias set z $AWS_ENDPOINT_URL $AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY; mc mirror source z/$B; diff -r source $D
        mc anonymous set download z/$B/a; curl -fs $AWS_ENDPOINT_URL/$B/a0 | cmp - source/a0
        mc anonymous set download z/$B; mc anonymous get z/$B | grep download
        mc ilm rule add --expire-days 3 --prefix tmp/ z/$B; mc ilm rule add --expire-days 9 --tags a=1 z/$B
        mc ilm rule add --expire-days 99 z/$B; mc ilm rule ls z/$B | grep tmp/; mc ilm rule rm --all --force z/$B""")


def test_django_serves_unsigned_links(s3, gateway, key, bucket):
    from django.conf import settings
    from django.core.files.base import ContentFile
    from storages.backends.s3 import S3Storage

    settings.configure(AWS_S3_ENDPOINT_URL=gateway.url, AWS_QUERYSTRING_AUTH=False, **key.environment)
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket, "media/"))
    storage = S3Storage(bucket_name=bucket, location="media", default_acl="public-read", file_overwrite=False)
    url = storage.url(storage.save("a é.txt", ContentFile(b"text")))
    assert "?" not in url and fetch(url)[::2] == (200, b"text")


def test_a_page_of_another_origin_uploads_and_shows(start, gateway, key, bucket, a, tmp_path):
    def put(operation, size, **arguments):
        script = (
            "fetch(arguments[0], {method: 'PUT', body: new Uint8Array(arguments[1])}).then(r => r.headers.get('ETag'))"
        )
        return page.run(script, s3.generate_presigned_url(operation, arguments), size)

    other = start("s3", "--cors-origin", gateway.url)
    s3 = s3_client(other, key, signature_version="s3v4")
    s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket))
    (a / "buckets" / bucket / "index.html").write_text("<img>")
    (a / "buckets" / bucket / "dot.svg").write_text('<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7"/>')
    with chromium(tmp_path) as page:
        page.call("/url", url=f"{gateway.url}/{bucket}/index.html")
        put("put_object", 3, Bucket=bucket, Key="put")
        at = {"Bucket": bucket, "Key": "parts"}
        at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
        parts = [{"PartNumber": n, "ETag": put("upload_part", 5 * MIB, **at, PartNumber=n)} for n in (1, 2)]
        s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
        post = """(({url, fields}, body = new FormData()) => {
            Object.entries({...fields, file: new File(['text'], 'é.txt')}).forEach(field => body.append(...field));
            return fetch(url, {method: 'POST', body}).then(response => response.status);
        })(arguments[0])"""
        assert page.run(post, s3.generate_presigned_post(bucket, "${filename}")) == 204
        show = "Object.assign(document.images[0], {src: arguments[0]}).decode().then(() => document.images[0].width)"
        assert page.run(show, f"{other.url}/{bucket}/dot.svg") == 7
    assert [get(s3, bucket, name) for name in ("put", "parts", "é.txt")] == [bytes(3), bytes(10 * MIB), b"text"]
