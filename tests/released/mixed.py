"""A cluster with buckets whose nodes run a release or this tree."""

import contextlib
import functools
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from devtools.harness.cluster import CONFIG, NODE, Cluster, Node, free_port, wait_until
from devtools.harness.s3 import S3Client, make_key
from p2pfs import Client, errors
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from tests.sockets import issue_tls_files

WAIT_S = 60.0


def use(node: Node, tree: Path | None) -> None:
    """Make the node run the release in `tree` from its next start, or this tree if `tree` is None."""
    node.program, node.config = (tree / "bin/p2pfs-node", tree / "conf/node.ini") if tree else (NODE, CONFIG)


def go_back(node: Node, tree: Path) -> None:
    """Like `use`, for a stopped node that has run this tree. The release rebuilds its catalog from the text copy."""
    for file in node.data_dir.glob("catalog.sqlite*"):
        file.unlink()
    use(node, tree)


def upgrade_all(cluster: Cluster) -> None:
    """Stop all nodes and start them with this tree, which is the only way from a release before the last."""
    for node in cluster:
        assert node.stop() == 0
        use(node, None)
        node.options = {"gateway.listen": "", "s3.listen": ""} | node.options  # only one could bind the default
    cluster.start()


def own_cli(node: Node, *args: str, input: str = "", exit_code: int = 0) -> str:
    """Run the command of the node's own version, since today's needs the last release. Return its output."""
    command = [sys.executable, node.program.with_name("p2pfs-cli"), f"--node={node.control}", *args]
    done = subprocess.run(command, input=input, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == exit_code, done.stderr
    return done.stdout


def keep_way_back(node: Node) -> None:
    """Give a new node the format of an upgraded one, which older versions can open."""
    node.data_dir.mkdir(parents=True)
    (node.data_dir / "format").write_text("1\n")


def s3(*nodes: Node) -> S3Client:
    """Return an S3 client for these nodes."""
    return S3Client([int(node.options["s3.listen"].rpartition(":")[2]) for node in nodes])


def served(node: Node, outcome: str = "OK") -> set[str]:
    """Return the verbs of the requests that have ended with this outcome, which is a regular expression."""
    with Client(node.control) as client:
        return set(re.findall(rf'^p2pfs_requests_total{{outcome="{outcome}",verb="(.*)"}}', client.metrics(), re.M))


class MixedCluster(Cluster):
    """Nodes that serve S3. Initially all run the release in `tree`."""

    def __init__(self, folder: Path, size: int, tree: Path) -> None:
        super().__init__(folder, size, cluster__replicas="3", cluster__write_quorum="2")
        for node in self:
            node.options["s3.listen"] = f"127.0.0.1:{free_port()}"
            use(node, tree)
        self._member = issue_tls_files(folder / "member", self[0].options["cluster.secret"])

    def bootstrap(self, first: Node) -> None:
        """Let `first` bootstrap the ledger with an access key and the bucket "bucket", and wait for three voters."""
        make_key(first.control)
        assert s3(first)("PUT", "/bucket").status == 200
        self.wait_for_voters()

    def wait_for_voters(self) -> None:
        """Wait until every running node knows of three voters."""
        def knows_three(node: Node) -> bool:
            return len(self.voters(node)) == 3

        for node in self.running():
            wait_until(functools.partial(knows_three, node), WAIT_S, f"{node.name} knows of three voters")

    def voters(self, node: Node) -> set[str]:
        """Return the voters' node ids according to `node`. Call it only once a ledger exists, or BOOTSTRAP obtains
        a promise.
        """
        return {voter.partition("/")[0] for voter in json.loads(self._request(node, "BOOTSTRAP"))["voters"]}

    def leader(self) -> Node:
        """Wait for a leader that serves reads, and return it."""
        def find() -> Node | None:
            for node in self.running():
                with contextlib.suppress(errors.Unreachable):
                    self._request(node, "READINDEX", 0)
                    with Client(str(node.control)) as client:
                        if "p2pfs_raft_is_leader 0" not in client.metrics():
                            return node
            return None

        leader: Node = wait_until(find, WAIT_S, "a leader")
        return leader

    def _request(self, node: Node, verb: str, *args: Any) -> bytes:
        context = tls.client_context(*self._member.files)
        with contextlib.closing(connect(node.address, context, WAIT_S, None)) as connection:
            connection.request("HELLO", "p2pfs/1", self._member.id, "0123456789abcdef", 0)
            return connection.request(verb, *args)
