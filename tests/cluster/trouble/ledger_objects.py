"""Objects whose rows an accident may lose."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.raft import await_voters, s3
from devtools.harness.s3 import make_key


@contextlib.contextmanager
def bucket(cluster: Cluster, objects: int = 20) -> Iterator[Cluster]:
    with cluster:
        make_key(cluster[0].control)
        assert s3(cluster[0])("PUT", "/bkt").status == 200
        put(cluster[0], {f"key{number}": body(number) for number in range(objects)})
        await_voters(cluster, min(3, len(cluster.nodes)))
        yield cluster


def body(number: int) -> bytes:
    return b"%03d" % number * 1000


def put(node: Node, objects: dict[str, bytes]) -> None:
    for key, content in objects.items():
        response = s3(node)("PUT", f"/bkt/{key}", content)
        assert response.status == 200, response.body


def get(node: Node, key: str) -> bytes | int:
    """Return the object's content or the error status, retrying after 503 as a client would."""
    def attempt() -> bytes | int | None:
        response = s3(node)("GET", f"/bkt/{key}")
        return response.body if response.status == 200 else None if response.status == 503 else response.status

    return wait_until(attempt, 60, f"{node.name} answers for {key}")


def blocks(node: Node) -> set[str]:
    return {path.name for path in (node.data_dir / "blocks").glob("*/*")}


def restart_without_grace(*nodes: Node) -> None:
    """Restart the nodes with no grace period, so that whatever they consider garbage is deleted immediately."""
    for node in nodes:
        node.stop()
        node.options["storage.gc_grace"] = "0s"
    for node in nodes:
        node.start()
