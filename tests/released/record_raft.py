"""Records `raft/COMMIT.json`: one example of each shape of Raft message between four nodes of a release.

    .venv/bin/python -m tests.released.record_raft COMMIT

The tap imports modules by their current names, so record a release before those modules are moved or renamed.
"""

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from devtools.harness.checkout import checkout
from devtools.harness.cluster import wait_until
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import ABSENT, EXISTS, RowKey, Txn
from tests.released.mixed import WAIT_S, MixedCluster, s3

HERE = Path(__file__).parent


def write(cluster: MixedCluster) -> None:
    """At each node, make successful writes, rejected writes and reads."""
    for node in cluster.running():
        client, path = s3(node), f"/bucket/größe {node.name}"
        wait_until(lambda client=client, path=path: client("PUT", path, b"x").status == 200, WAIT_S, "a write")
        for other in cluster.running():
            assert s3(other)("GET", path).body == b"x"
        assert client("DELETE", path).status == 204
        with NodeClient(str(node.control)) as local:
            row_key = RowKey("recorded", "bucket", node.name, -1)
            for seen in (EXISTS, ABSENT, ABSENT):
                local.ledger.change(Txn(((row_key, "{}"),), ((row_key, seen),), (("nothing", "bucket"),)))


def exercise(cluster: MixedCluster) -> None:
    """Cover a bootstrap, a learner, a leader transfer, a leader crash, and nodes that need a snapshot."""
    cluster.bootstrap(cluster[0])
    write(cluster)
    for end in ("stop", "kill"):
        leader = cluster.leader()
        getattr(leader, end)()
        write(cluster)
        if end == "kill":  # a restart empties the log of applied entries
            for node in cluster.running():
                node.stop()
                node.start()
        leader.start()
        cluster.wait_alive()
        write(cluster)


def shape(value: Any) -> Any:
    """Reduce a parsed message to its structure, without the values of numbers and strings."""
    if isinstance(value, dict):
        return [[name, shape(it)] for name, it in value.items()]
    if isinstance(value, list):
        return sorted({json.dumps(shape(it)) for it in value})
    return value if value is None or isinstance(value, bool) else [type(value).__name__, bool(value)]


def main(commit: str) -> None:
    """Record the messages and write the file."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        tree, log = checkout(commit, folder / "tree"), folder / "tapped"
        cluster = MixedCluster(folder, 4, tree)
        for node in cluster:
            node.program, node.environment = HERE / "tap.py", {"TAP_TREE": str(tree), "TAP_LOG": str(log)}
        with cluster:
            exercise(cluster)
        messages = [json.loads(line) for line in log.read_text().splitlines()]
    shapes: dict[str, Any] = {}
    for message in sorted(messages, key=lambda message: (message["kind"], len(message["bytes"]))):
        shapes.setdefault(json.dumps([message["kind"], shape(message["meaning"])]), message)
    lines = ",\n".join(map(json.dumps, shapes.values()))
    (HERE / "raft" / f"{commit}.json").write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main(sys.argv[1])
