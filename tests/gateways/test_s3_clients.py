"""Unmodified clients, with the recipes of docs/use/S3.md."""

import os
import re
import subprocess

import pytest
from gateway import MIB, noise, shell
from support import wait_until


@pytest.fixture
def run(gateway, key, bucket, tmp_path, a):
    """Runs a script beside the tree `source`. $B is the bucket, and $D its directory on a mount."""
    for name, size in [("a-1", 0), ("a.b", 10), ("a/x y", 20_000), ("a0", 5), ("é/large", 17 * MIB)]:
        (tmp_path / "source" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "source" / name).write_bytes(noise(size))
    variables = {"AWS_ENDPOINT_URL": gateway.url, "B": bucket, "D": str(a / "buckets" / bucket), "HOME": str(tmp_path)}
    return lambda script: shell(script, tmp_path, **variables, **key.environment)


def test_awscli(run):
    run("""
        aws s3 sync source s3://$B; diff -r source $D
        again=$(aws s3 sync --delete --size-only source s3://$B); [ -z "$again" ]
        aws s3 cp s3://$B/é/large s3://$B/copy; cmp $D/copy source/é/large; rm $D/copy
        aws s3 sync s3://$B back; diff -r source back
        aws s3 rb --force s3://$B; [ ! -e $D ]""")


def test_rclone(run):
    run("""
        export RCLONE_CONFIG_Z_TYPE=s3 RCLONE_CONFIG_Z_PROVIDER=Other RCLONE_CONFIG_Z_ENV_AUTH=true
        export RCLONE_CONFIG_Z_ENDPOINT=$AWS_ENDPOINT_URL RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1
        rclone sync --s3-upload-cutoff 6M source z:$B; diff -r source $D
        touch -d 2001-01-01 source/a0; rclone sync source z:$B; rclone check source z:$B
        echo mount > $D/a0; rclone move z:$B/a z:$B/moved; rclone copy z:$B back; diff -r $D back
        rclone purge z:$B; [ ! -e $D ]""")


def test_restic(run):
    run("""
        export RESTIC_REPOSITORY=s3:$AWS_ENDPOINT_URL/$B RESTIC_PASSWORD=secret
        restic init; restic backup source; restic check --read-data
        restic restore latest --target back; diff -r source back/source""")


def test_pyarrow_and_deltalake(gateway, key, bucket, monkeypatch):
    import deltalake
    import pyarrow.dataset
    import pyarrow.fs

    for name, value in (key.environment | {"AWS_ENDPOINT_URL": gateway.url, "AWS_ALLOW_HTTP": "true"}).items():
        monkeypatch.setenv(name, value)
    table = pyarrow.table({"n": range(1000), "part": [n % 3 for n in range(1000)]})
    store = pyarrow.fs.S3FileSystem(endpoint_override=gateway.url, region="us-east-1")
    pyarrow.dataset.write_dataset(table, f"{bucket}/t", format="parquet", partitioning=["part"], filesystem=store)
    assert sorted(pyarrow.dataset.dataset(f"{bucket}/t", filesystem=store).to_table()["n"].to_pylist()) == list(
        range(1000)
    )
    store.delete_dir(f"{bucket}/t")
    for _ in range(3):
        deltalake.write_deltalake(f"s3://{bucket}/delta", table, mode="append")
    delta = deltalake.DeltaTable(f"s3://{bucket}/delta")
    assert (delta.version(), delta.to_pyarrow_table().num_rows) == (2, 3000)


def test_dev_prints_a_command_that_works(tmp_path):
    (tmp_path / "mnt").mkdir()
    command = [os.environ["ZABFS_BIN"], "dev", "--mount", tmp_path / "mnt", "--dir", tmp_path / "dev", "--s3-port", "0"]
    with (tmp_path / "said").open("w") as said, subprocess.Popen(command, stdout=said) as dev:
        try:
            wait_until(lambda: dev.poll() is not None or "is mounted" in (tmp_path / "said").read_text())
            (tmp_path / "mnt/buckets/made-on-the-mount").mkdir()
            assert "made-on-the-mount" in shell(re.findall("AWS_.*", (tmp_path / "said").read_text())[0], tmp_path)
        finally:
            dev.terminate()
    assert dev.returncode == 0
