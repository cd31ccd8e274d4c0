"""The alerts whose states take minutes to arise. The cluster is that of `test_alerts.py`."""

import time

from prometheus import firing
from steps import cluster, eventually
from support import zabfs


def test_a_late_backup():
    with firing("ZabfsBackupLate"):
        zabfs("config", "set", "metadata_backup_interval", "1s")


def test_a_missed_snapshot(a):
    (a / "scheduled").mkdir()
    zabfs("snapshot", "schedule", a / "scheduled", "--keep", "minutely=3")
    eventually(lambda: zabfs("snapshot", "list", a / "scheduled"), lambda listing: "minutely-" in listing)
    with firing("ZabfsSnapshotMissed"):
        cluster("kill", "metadata", "1")
        cluster("kill", "metadata", "2")
        # The next minute passes without a leader.
        time.sleep(121 - time.time() % 60)
        cluster("up")
