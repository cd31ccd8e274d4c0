"""What the gateways have acknowledged before every server loses its power, and what is there afterwards."""

import os

import nbd
from gateway import MIB, noise

BLOCKS = range(0, 256 * MIB, 4 * MIB)


def test_before(s3, start, a):
    s3.create_bucket(Bucket="kept")
    s3.put_object(Bucket="kept", Key="small", Body=b"small")
    s3.put_object(Bucket="kept", Key="large", Body=noise(9 * MIB))
    with (a / "disk.img").open("wb", buffering=0) as file:
        file.truncate(BLOCKS.stop)
        # As a server would that has died before its flush.
        for offset in BLOCKS[:16]:
            os.pwrite(file.fileno(), noise(4096, offset), offset)
    server, handles = start("nbd", "/disk.img"), [nbd.NBD(), nbd.NBD()]
    for handle in handles:
        handle.connect_uri(server.url)
    for offset in BLOCKS[16:-1]:
        handles[0].pwrite(noise(4096, offset), offset)
        if offset % (16 * MIB) == 0:
            handles[1].flush()
    handles[1].flush()
    handles[0].pwrite(noise(4096, BLOCKS[-1]), BLOCKS[-1], nbd.CMD_FLAG_FUA)
    with open(os.environ["POWER_SWITCH"], "w") as switch:
        switch.write("cut 1\n")


def test_after(a):
    assert ((a / "buckets/kept/small").read_bytes(), (a / "buckets/kept/large").read_bytes()) == (
        b"small",
        noise(9 * MIB),
    )
    with (a / "disk.img").open("rb") as file:
        assert [offset for offset in BLOCKS if os.pread(file.fileno(), 4096, offset) != noise(4096, offset)] == []
