"""S3 and ZooKeeper clients that work while the caller upgrades the servers. They run until TEST_DIR/stop exists.

TEST_DIR/progress is created after each round.
"""

import itertools
import os
from pathlib import Path

from gateway import get, noise
from kazoo.client import KazooState
from support import session

STOP, PROGRESS = (Path(os.environ["TEST_DIR"]) / name for name in ("stop", "progress"))


def test_no_object_session_or_lock_is_lost(s3, bucket):
    def contents(number):
        return noise((10, 100_000)[number % 2], number)

    with session() as client:
        states: list[str] = []
        client.add_listener(states.append)
        session_id = client.client_id[0]
        client.create("/counter", b"")
        lock = client.Lock("/held", "holder")
        with lock:
            for number in itertools.count():
                s3.put_object(Bucket=bucket, Key=str(number), Body=contents(number))
                assert get(s3, bucket, str(number // 2)) == contents(number // 2)
                client.retry(client.set, "/counter", b"%d" % number)
                assert client.retry(client.get, "/counter")[0] == b"%d" % number
                PROGRESS.touch()
                if STOP.exists():
                    break
            assert client.retry(lock.contenders) == ["holder"]
        assert KazooState.LOST not in states
        assert client.client_id[0] == session_id
    for written in range(number + 1):
        assert get(s3, bucket, str(written)) == contents(written)
