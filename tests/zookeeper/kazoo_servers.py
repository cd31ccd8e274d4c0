"""A pytest plugin that points kazoo's own tests at the running servers in ZK_HOSTS.

It takes the place of the module with which kazoo's harness starts Apache ZooKeeper.
"""

import os
import sys
from types import ModuleType, SimpleNamespace


class RunningServers(list[SimpleNamespace]):
    def __init__(self, **_settings: object) -> None:
        super().__init__(SimpleNamespace(address=host, running=True) for host in os.environ["ZK_HOSTS"].split(","))

    def start(self) -> None:
        """The caller of pytest starts the servers."""

    def terminate(self) -> None:
        """The caller of pytest stops them."""

    def get_logs(self) -> list[str]:
        return []


replacement = ModuleType("kazoo.testing.common")
vars(replacement)["ZookeeperCluster"] = RunningServers
sys.modules[replacement.__name__] = replacement
# kazoo skips the tests of features that this version lacks.
os.environ["ZOOKEEPER_VERSION"] = "3.9.0"
