"""Runs `s3 kms`, and loses master keys."""

from devtools.harness.cluster import Node
from p2pfs import Client
from p2pfs.buckets.master_keys import master_key_file

WAIT_S = 60
SSE = {"ServerSideEncryption": "AES256"}


def kms(name: str) -> dict[str, str]:
    return {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": name}


def saved(node: Node) -> set[str]:
    return set(master_key_file.load(node.data_dir / "master-keys"))


def lose_keys(node: Node) -> None:
    node.kill()
    for path in node.data_dir.glob("master-keys*"):
        path.unlink()


def states(node: Node, name: str) -> dict[int, str]:
    with Client(node.control) as client:
        return {it.version: it.state for it in client.list_master_keys().versions if it.name == name}
