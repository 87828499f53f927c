"""p2pfs itself, as one of the systems in the comparison."""

from __future__ import annotations

from pathlib import Path

from devtools.bench.bench import pids
from devtools.competitors.base import NODES, Competitor, Features
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import make_key
from p2pfs.version import VERSION


class P2pfs(Competitor):
    """Three nodes with parity 2+1."""

    name = "p2pfs"
    does = Features("2+1", "yes", "yes")
    note = "2+1 stores an object of one block, such as those of 256 KiB and 4 KiB, as two replicas"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._cluster = Cluster(folder, NODES, cluster__parity="2+1", cluster__replicas="2", cluster__write_quorum="2")

    @classmethod
    def version(cls) -> str:
        """Return the version of this checkout."""
        return VERSION

    def start_nodes(self) -> None:
        """Start the nodes, and create the access key."""
        if self.has_tls:
            self.make_certificate()
        for node in self._cluster:
            self.ports.append(free_port())
            node.options["s3.listen"] = f"127.0.0.1:{self.ports[-1]}"
            if self.has_tls:
                node.options |= {"gateway.tls_cert": str(self.certificate), "gateway.tls_key": str(self.private_key)}
        self._cluster.start()
        make_key(self._cluster[0].control)

    def close(self) -> None:
        """Kill the nodes."""
        self._cluster.close()

    def pids(self) -> list[int]:
        """Return the nodes' PIDs."""
        return pids(self._cluster)

    def main_thread_s(self, method: str) -> float:
        """Return the CPU seconds so far of the thread that runs the asked node's greenlets."""
        pid = self.pids()[self.ports.index(self.port(method))]
        return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


class P2pfsTls(P2pfs):
    """The same with HTTPS for clients, like MinIO with TLS."""

    name = "p2pfs, HTTPS"
    note = ""
    has_tls = True
