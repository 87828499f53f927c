"""p2pfs itself, as one of the systems in the comparison."""

import sys
import tempfile
from pathlib import Path

from devtools.bench.bench import pids
from devtools.competitors.base import DISKS, NODES, Competitor, Features
from devtools.competitors.programs import ENVIRONMENTS, NotInstalled, output
from devtools.harness.checkout import LAST_RELEASE
from devtools.harness.cluster import ROOT, Cluster, Node, free_port
from devtools.harness.processes import process_tree
from devtools.harness.s3 import make_key
from p2pfs.version import VERSION


class P2pfs(Competitor):
    """Three nodes with parity 2+1."""

    name = "p2pfs"
    does = Features("2+1", "yes", "yes")
    note = "2+1 stores an object under 256 KiB as two replicas"
    content_files = "/(blocks|packs)/"
    processes = 1
    hash = "sha2-256"
    nodes = NODES
    replicas = 2

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        options = {"cluster.parity": self.does.redundancy, "cluster.write_quorum": "2"}
        disks = [folder / f"disk-{number}" for number in range(DISKS if self.nodes == 1 else 0)]
        for disk in disks:
            disk.mkdir(exist_ok=True)
        options["cluster.replicas"] = str(self.replicas)
        options |= {"storage.hash": self.hash, "storage.disks": ",".join(map(str, disks))}
        self._cluster = Cluster(folder, self.nodes, **options)
        for node in self._cluster:
            node.environment = self.conditions.environment(folder)
            self._configure(node)

    def _configure(self, node: Node) -> None:
        node.options["s3.processes"] = str(self.processes)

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

    def free_deleted(self) -> None:
        """Collect the garbage now."""
        self._cluster[0].cli("gc", "--empty-trash", timeout=600)

    def pids(self) -> list[int]:
        """Return the nodes' PIDs."""
        return pids(self._cluster)

    def event_loops_s(self) -> dict[int, float]:
        """Those of the nodes and their gateways."""
        processes = [pid for node in self.pids() for pid in process_tree(node)]
        return {pid: int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9 for pid in processes}


class P2pfsTls(P2pfs):
    """The same with HTTPS for clients, like MinIO with TLS."""

    name = "p2pfs, HTTPS"
    note = ""
    has_tls = waits_afterwards = True


class P2pfsDisks(P2pfsTls):
    """One machine with four disks."""

    name = "p2pfs, four disks"
    does = Features("3+1", "yes", "")
    nodes = 1


class PreviousTls(P2pfsTls):
    """An earlier release, so that no figure gets worse unseen."""

    name = "previous, HTTPS"
    waits_afterwards = False
    commit = LAST_RELEASE

    def _configure(self, node: Node) -> None:
        node.program, node.config = self._installed() / "bin/p2pfs-node", self._installed() / "node.ini"
        super()._configure(node)

    @classmethod
    def version(cls) -> str:
        """Return the commit, after building it if necessary."""
        return cls._installed().name.removeprefix("p2pfs-")

    @classmethod
    def _installed(cls) -> Path:
        git = "git", "-C", str(ROOT)
        try:
            commit = output(*git, "rev-parse", "--short", f"{cls.commit}^{{commit}}").strip()
        except RuntimeError:
            raise NotInstalled(f"git fetch --unshallow, for {cls.commit}") from None
        if not (config := ENVIRONMENTS / f"p2pfs-{commit}/node.ini").exists():
            with tempfile.NamedTemporaryFile(suffix=".tar") as source:
                output(*git, "archive", "--prefix=p2pfs/", f"--output={source.name}", commit)
                output(sys.executable, "-m", "pip", "install", "--no-deps", f"--target={config.parent}", source.name)
            config.write_text(output(*git, "show", f"{commit}:conf/node.ini"))
        return config.parent


class PreviousDisks(PreviousTls, P2pfsDisks):
    """The earlier release on one machine."""

    name = "previous, four disks"
