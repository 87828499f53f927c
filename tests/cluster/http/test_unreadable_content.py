"""An error that is known before the first byte is a 503. A later one can only reset the connection."""

import http.client
import random
from collections.abc import Iterator
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import MIB
from devtools.harness.s3 import S3Client, make_key, send

SIZES = {"small": 1000, "leaf": 200_000, "large": 3 * MIB, "encrypted": 3 * MIB}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    s3_port, http_port = free_port(), free_port()
    options = {"s3__listen": f"127.0.0.1:{s3_port}", "gateway__listen": f"127.0.0.1:{http_port}"}
    with Cluster(tmp_path_factory.mktemp("unreadable"), 1, **options) as (node,):
        make_key(node.control)
        s3 = S3Client([s3_port])
        s3("PUT", "/bkt")
        for key, size in SIZES.items():
            headers = {"x-amz-server-side-encryption": "AES256"} if key == "encrypted" else {}
            assert s3("PUT", f"/bkt/{key}", random.randbytes(size), headers=headers).status == 200
        s3("PUT", "/bkt/end-lost", (start := random.randbytes(MIB)) + random.randbytes(MIB))
        link = urlsplit(node.json("share", "s3://bkt/large")[0]["url"]).path
        node.stop()
        for copy in block_copies(node.data_dir):
            if copy.size >= 1000 and copy.read() != start:
                copy.unlink()
        yield SimpleNamespace(node=node.start(), s3=s3, http_port=http_port, link=link)


@pytest.mark.parametrize("key", SIZES)
def test_s3(site: SimpleNamespace, key: str) -> None:
    response = site.s3("GET", f"/bkt/{key}")
    assert response.outcome == (503, "ServiceUnavailable") and response.headers["Retry-After"]
    assert "ETag" not in response.headers and b"baf" not in response.body


def test_a_share_link_reveals_no_block(site: SimpleNamespace) -> None:
    response = send(site.http_port, "GET", site.link)
    assert response.status == 503 and b"baf" not in response.body


def test_only_a_range_that_begins_in_the_lost_part_is_refused(site: SimpleNamespace) -> None:
    assert site.s3("GET", "/bkt/end-lost", headers={"Range": f"bytes={MIB}-"}).status == 503
    assert len(site.s3("GET", "/bkt/end-lost", headers={"Range": f"bytes=0-{MIB - 1}"}).body) == MIB
    with pytest.raises((ConnectionResetError, http.client.IncompleteRead)):
        site.s3("GET", "/bkt/end-lost")
