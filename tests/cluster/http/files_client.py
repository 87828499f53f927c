"""A client of the routes that present everything as one tree."""

import hashlib
import io
import json
import tarfile
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import Cluster
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient
from tests.cluster.http.api_client import Api
from tests.cluster.http.http_client import HttpResponse


class Files(Api):
    """A client for the routes of files, with direct access to the ledger."""

    client: NodeClient

    def get(self, route: str, path: str, **query: Any) -> HttpResponse:
        return self.request("GET", f"{route}?{urlencode({'path': path, **query})}", role="read")

    def put(self, path: str, body: bytes, status: int = 201, query: str = "", **headers: str) -> Any:
        return self.json("PUT", f"content?{urlencode({'path': path})}{query}", body, status, **headers)

    def post(self, route: str, *paths: str, status: int = 200, **fields: Any) -> Any:
        return self.json("POST", route, json.dumps({"paths": paths, **fields}).encode(), status)

    def rows(self, path: str, route: str = "folder", **query: Any) -> list[dict[str, Any]]:
        rows = []
        while True:
            page = self.json("GET", f"{route}?{urlencode({'path': path, **query})}")
            rows += page["rows"]
            if (after := page["next"]) is None:
                return rows
            query["after"] = after

    def listed(self, path: str, **query: Any) -> list[str]:
        return [row["name"] for row in self.rows(path, **query)]

    def bucket(self, name: str, **settings: Any) -> str:
        Backend(self.client).create_bucket(BucketInfo(name, 0, 1000, **settings))
        return f"s3://{name}/"


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Files]:
    folder = tmp_path_factory.mktemp("files")
    with Cluster(folder, 1, gateway__listen="127.0.0.1:0", gateway__anonymous="read") as (node,):
        api = Files(node)
        with NodeClient(str(node.control)) as api.client:
            yield api


@pytest.fixture(params=["pins", "bucket", "directory"])
def top(files: Files, request: pytest.FixtureRequest) -> str:
    """An empty folder of each kind."""
    name = f"{request.param}-{hashlib.sha256(request.node.name.encode()).hexdigest()[:8]}"
    if request.param == "bucket":
        return files.bucket(name, versioning="Enabled")
    if request.param == "directory":
        files.put(f"{name}/", tar_of({}))
    return f"{name}/"


def tar_of(contents: dict[str, bytes]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in contents.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return out.getvalue()


def unpacked(response: HttpResponse) -> dict[str, bytes]:
    assert response.status == 200, response.body
    with tarfile.open(fileobj=io.BytesIO(response.body)) as tar:
        return {it.name: file.read() for it in tar if (file := tar.extractfile(it))}
