"""Separate clusters, of which one mirrors another."""

import contextlib
import hashlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from devtools.harness.cluster import Cluster, free_port
from devtools.harness.network import Network
from devtools.harness.s3 import S3Client, make_key
from p2pfs import Client

NAME = "home"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


class Site(contextlib.ExitStack):
    """A cluster that serves S3, with an admin access key that has the name of its folder."""

    def __init__(self, folder: Path, size: int = 1, **options: str) -> None:
        super().__init__()
        folder.mkdir()
        self.cluster, self.access, self.port = Cluster(folder, size, **options), folder.name, free_port()
        self.node = self.cluster[0]
        self.node.options["s3.listen"] = f"127.0.0.1:{self.port}"
        self.client, self.s3 = Client(self.node.control), S3Client([self.port], access=self.access)
        self.address = ",".join(node.address for node in self.cluster)

    def __enter__(self) -> Site:
        with contextlib.ExitStack() as started:
            started.enter_context(self.cluster)
            started.enter_context(self.client)
            make_key(self.node.control, self.access)
            self.push(started.pop_all())
        return self

    def inside(self, network: Network, number: int) -> Site:
        """Have its only node run in a namespace, where S3 cannot be reached. Call this before the start."""
        self.node.prefix = network.inside(number)
        self.address = self.node.options["node.listen"] = f"{network.ip(number)}:{self.node.port}"
        return self

    def grant(self, role: str = "mirror") -> Path:
        """Return a directory with a new certificate."""
        folder = Path(tempfile.mkdtemp(dir=self.cluster.folder)) / role
        self.node.cli("grant", f"--role={role}", f"--output={folder}", "offsite")
        return folder

    def follow(self, source: Site, **settings: Any) -> None:
        """Add the mirror NAME. Unless `interval_s` is given, its later rounds wait for `sync`."""
        self.client.add_mirror(NAME, source.address, credentials=source.grant(), **{"interval_s": 3600, **settings})

    def sync(self) -> int:
        """Complete the copy, and return the bytes received so far. Raises RuntimeError."""
        failed: list[object] = []
        state = self.client.sync_mirror(NAME, wait=True, report=failed.append).mirror
        if failed or state.error:
            raise RuntimeError(state.error or failed)
        return state.received_bytes

    def do(self, method: str, path: str, body: bytes = b"", query: str = "", **headers: str) -> bytes:
        """Send an S3 request that must succeed. `query` is `NAME[=VALUE]`. Raises RuntimeError."""
        fields = {name.replace("_", "-"): value for name, value in headers.items()}
        response = self.s3(method, path, body, dict([query.partition("=")[::2]] if query else []), fields)
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {response.body!r}")
        return response.body

    def versions(self, bucket: str) -> list[tuple[str, ...]]:
        """Return a bucket's listing of versions, with the SHA-256 of each as it is read."""
        return list(self._versions(bucket))

    def _versions(self, bucket: str) -> Iterator[tuple[str, ...]]:
        page = ElementTree.fromstring(self.do("GET", f"/{bucket}", query="versions"))
        if page.findtext("{*}IsTruncated") != "false":
            raise RuntimeError("there is more than a page")
        for item in page:
            if item.tag.endswith(("}Version", "}DeleteMarker")):
                names = "Key", "VersionId", "IsLatest", "LastModified", "ETag", "Size"
                key, version, *rest = (item.findtext("{*}" + it, "") for it in names)
                content = self.do("GET", f"/{bucket}/{key}", query=f"versionId={version}") if rest[-1] else b""
                yield key, version, *rest, hashlib.sha256(content).hexdigest()
