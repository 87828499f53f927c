"""Helpers that run real nodes with an S3 gateway and access them with boto3."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.config import Config

from devtools.harness.cluster import Cluster, Node, free_port
from devtools.harness.s3 import ACCESS, SECRET, make_key
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.gateway.common.node_client import NodeClient as Gateway
from p2pfs.ledger.rows import Row, RowKey, Txn


@contextlib.contextmanager
def serving(folder: Path, size: int = 1, with_key: bool = True, **options: str) -> Iterator[Cluster]:
    """Run a cluster whose first node serves S3."""
    cluster = Cluster(folder, size, **options)
    cluster[0].options["s3.listen"] = f"127.0.0.1:{free_port()}"
    with cluster:
        if with_key:
            make_key(cluster[0].control)
        yield cluster


def boto(node: Node, access_key: str = ACCESS, secret_key: str = SECRET, **config: Any) -> Any:
    """Return a boto3 client that contacts only this node."""
    boto3 = pytest.importorskip("boto3")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        return boto3.client(
            "s3", endpoint_url=f"http://{node.options['s3.listen']}", region_name="us-east-1",
            aws_access_key_id=access_key, aws_secret_access_key=secret_key, config=Config(**config),
        )


def read(s3: Any, bucket: str, key: str, **extra: str) -> bytes:
    return bytes(s3.get_object(Bucket=bucket, Key=key, **extra)["Body"].read())


def contents(s3: Any, bucket: str) -> list[Any]:
    """Return everything that a client can see of a bucket's versions."""
    listed = s3.list_object_versions(Bucket=bucket)
    versions = list(listed.get("DeleteMarkers", []))
    for version in listed.get("Versions", []):
        name = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
        response = s3.get_object(**name)
        del response["ResponseMetadata"]
        tags = s3.get_object_tagging(**name)["TagSet"]
        versions.append(version | response | {"Body": response["Body"].read(), "Tags": tags})
    return versions


def listed_keys(node: Node) -> list[dict[str, Any]]:
    """Return the access keys without their last use, which is recorded in the background."""
    return [key | {"last_used": None} for key in node.json("s3", "key", "ls")]


def rows(node: Node, kind: str, bucket: str = "") -> list[Row]:
    with Gateway(str(node.control)) as gateway:
        found = gateway.ledger.rows(RowQuery(after=RowKey(kind, bucket, "", -(2**63)))).rows
    return [Row.from_wire(list(row)) for row in found]


def change(node: Node, *written: tuple[RowKey, str | dict[str, Any] | None]) -> None:
    values = tuple((row_key, json.dumps(value) if isinstance(value, dict) else value) for row_key, value in written)
    with Gateway(str(node.control)) as gateway:
        assert isinstance(gateway.ledger.change(Txn(values)), int)
