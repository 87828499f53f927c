"""Garage: three nodes in three zones."""

import functools
import secrets
from pathlib import Path

from devtools.competitors.base import NODES, Competitor, Features
from devtools.competitors.programs import find, output
from devtools.harness.cluster import free_port

CONFIG = """
metadata_dir = "{home}/meta"
data_dir = "{home}/data"
replication_factor = 2
data_fsync = true
metadata_fsync = true
rpc_bind_addr = "127.0.0.1:{rpc_port}"
rpc_public_addr = "127.0.0.1:{rpc_port}"
rpc_secret = "{secret}"

[s3_api]
api_bind_addr = "127.0.0.1:{port}"
s3_region = "p2pfs"
"""


class Garage(Competitor):
    """Two replicas, with the syncs that are off by default."""

    name = "Garage"
    does = Features("2 replicas", "turned on", "yes")
    program = "garage"
    size_divisor = 4
    access = "GK" + 24 * "0"  # it accepts only keys of the form that it generates
    secret = 64 * "1"

    @classmethod
    def version(cls) -> str:
        """Return the version of its conda package, whose program knows only its commit, or else the program's."""
        for record in Path(find(cls.program)).parents[1].glob("conda-meta/garage-*.json"):
            return record.name.split("-")[1]
        return output(cls.program, "--version").split()[1].removeprefix("cargo:").removeprefix("v")

    def start_nodes(self) -> None:
        """Start and connect the nodes, give each a third of the data, and create the access key."""
        self.ports, secret = [free_port() for _ in range(NODES)], secrets.token_hex(32)
        for port in self.ports:
            config = self.folder / f"{port}.toml"
            config.write_text(CONFIG.format(home=self.folder / str(port), port=port, rpc_port=free_port(),
                                            secret=secret))
            self.daemon(str(port), "-c", str(config), "server", RUST_LOG="warn")  # or it logs each request
        for port in self.ports:
            self.until(functools.partial(self._ask, port, "status"), "a node answers")
        first = functools.partial(self._ask, self.ports[0])
        for port in self.ports:
            node = self._ask(port, "node", "id", "--quiet").strip()
            if port != self.ports[0]:
                first("node", "connect", node)
            assign = ("layout", "assign", f"--zone={port}", "--capacity=100G", node.partition("@")[0])
            self.until(functools.partial(first, *assign), "a node has a role")
        first("layout", "apply", "--version=1")
        self.until(lambda: first("key", "import", "--yes", self.access, self.secret), "the key exists")
        first("key", "allow", "--create-bucket", self.access)

    def _ask(self, port: int, *arguments: str) -> str:
        return output(self.program, "-c", str(self.folder / f"{port}.toml"), *arguments)
