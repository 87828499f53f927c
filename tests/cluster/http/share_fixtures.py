"""Content for share links."""

import io
import tarfile
from typing import Any

from p2pfs import Client
from tests.cluster.http.http_client import http_request as get

ODD = "<b> é#?%.txt"


def put(client: Client, name: str, data: bytes) -> Any:
    return client.store(io.BytesIO(data), name=name)


def archived(url: str) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(get(f"{url}?archive").body)) as tar:
        return {it.name.rpartition("/")[2]: file.read() for it in tar if it.isfile() and (file := tar.extractfile(it))}
