"""Reuses one cluster for several tests of a session. Used by the pytest plugin's fixtures."""

from __future__ import annotations

from typing import Any

from raylaunch.testing.cluster import LocalCluster


class ClusterKeeper:
    """Keeps a test's cluster for the next test, if that needs the same arguments and nothing has changed in it."""

    def __init__(self) -> None:
        self._cluster: LocalCluster | None = None
        self._arguments: dict[str, Any] = {}

    def take(self, arguments: dict[str, Any]) -> LocalCluster:
        """Return an unused cluster with these arguments. This process is its driver."""
        if self._cluster is None or arguments != self._arguments or not self._reconnect(self._cluster):
            self.close()
            self._cluster, self._arguments = LocalCluster(**arguments), arguments
        return self._cluster

    def give_back(self) -> None:
        """Disconnect from the cluster, which ends the test's runs. Shut it down if the test has changed it."""
        if self._cluster is None:
            return
        try:
            self._cluster.disconnect()
        except BaseException:
            self.close()
            raise
        if not self._cluster.as_new():
            self.close()

    def close(self) -> None:
        """Shut the cluster down."""
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            cluster.shutdown()

    @staticmethod
    def _reconnect(cluster: LocalCluster) -> bool:
        if not cluster.as_new():  # it was shut down or has died since the last test
            return False
        try:
            cluster.connect()
        except (OSError, RuntimeError):  # it runs, but doesn't answer
            return False
        return cluster.as_new()
