"""Fetches the figures for the console's charts and history."""

from __future__ import annotations

from p2pfs.core.json_records import decode
from p2pfs.core.status import dashboard_stats
from p2pfs.core.status.capacity_trend import ClusterUsage
from p2pfs.core.status.history import Events
from p2pfs.gateway.common.node_api.transport import Transport


class DashboardClient:
    """The requests SHARDS, TRAFFIC, HISTORY and ROOM."""

    def __init__(self, transport: Transport) -> None:
        self._calls, self._deadline = transport.calls, transport.deadline

    def shards(self) -> str:
        """Return the state of the cluster's shards, one character per shard (see `core/status/dashboard_stats.py`)."""
        return dashboard_stats.parse_shards(self._calls.request(self._deadline(), "SHARDS", "cluster"))

    def traffic(self) -> list[dashboard_stats.TrafficSample]:
        """Return the cluster's traffic over the last hour."""
        return dashboard_stats.parse_traffic(self._calls.request(self._deadline(), "TRAFFIC", "cluster"))

    def history(self) -> Events:
        """Return the node's last failures, repairs, scrubs and alerts."""
        return decode(Events, self._calls.object(self._deadline(), "HISTORY"))

    def cluster_usage(self) -> ClusterUsage:
        """Return the cluster's totals, its space over time, and the forecast."""
        return decode(ClusterUsage, self._calls.object(self._deadline(), "ROOM", "usage"))
