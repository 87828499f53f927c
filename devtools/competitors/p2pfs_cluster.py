"""p2pfs itself, as one of the systems in the comparison."""

from __future__ import annotations

import sys
from pathlib import Path

from devtools.bench.bench import far_cluster, pids
from devtools.competitors.base import Competitor, Features
from devtools.harness.cluster import CLI
from devtools.harness.processes import Cost
from p2pfs.version import VERSION


class P2pfs(Competitor):
    """Three nodes. The node that serves downloads holds no leaves, and fetches all of them."""

    name = "p2pfs"
    does = Features("2", "TLS 1.3", "SHA-256", "yes", "yes")
    note = "fetched at a third node, which holds no leaf"

    @classmethod
    def version(cls) -> str:
        """Return the version of this checkout."""
        return VERSION

    def start(self) -> None:
        """Start two nodes that own the data and one that only reads."""
        self.cluster = far_cluster(self.folder).start()

    def stop(self) -> None:
        """Stop the nodes."""
        if hasattr(self, "cluster"):
            self.cluster.close()

    def pids(self) -> list[int]:
        """Return the nodes' PIDs."""
        return pids(self.cluster)

    def _cli(self, number: int, *args: str) -> Cost:
        return self.run(sys.executable, str(CLI), f"--node={self.cluster[number].control}", "-q", *args)

    def store(self, source: Path) -> Cost:
        """Run `store` on the first node."""
        return self._cli(0, "store", str(source))

    def fetch(self, source: Path, target: Path) -> Cost:
        """Run `get` on the last node."""
        return self._cli(2, "get", source.name, "-o", str(target))

    download = store
    get = fetch
