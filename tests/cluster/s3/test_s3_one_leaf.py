"""Objects of one leaf are written in batches, with the same result as a streamed upload."""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.s3 import S3Client
from p2pfs.buckets.gateway_verbs import UploadRequest
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import value_of
from tests.cluster.buckets import rows, serving

KIB = 1024
SIZES = (1, 64 * KIB + 1, *[256 * KIB] * 8, 256 * KIB + 1, 700_001, 1024 * KIB, 1024 * KIB + 1)

pytestmark = pytest.mark.trouble


@pytest.mark.parametrize(("chunker", "parity", "leaf_bytes"), [
    ("fixed-1MiB", "2+1", 1024 * KIB), ("fastcdc-1MiB", "off", 256 * KIB),
])
def test_rows_match_those_of_a_store(tmp_path: Path, chunker: str, parity: str, leaf_bytes: int) -> None:
    contents = {f"{number:02}": random.Random(number).randbytes(size) for number, size in enumerate(SIZES)}
    options = {"storage__chunker": chunker, "cluster__parity": parity, "cluster__replicas": "2"}
    with serving(tmp_path, 3, **options) as cluster, NodeClient(str(cluster[0].control)) as node:
        s3 = S3Client([int(cluster[0].options["s3.listen"].rpartition(":")[2])])
        assert s3("PUT", "/bucket").status == 200
        assert node.uploads.leaf_bytes() == leaf_bytes
        with ThreadPoolExecutor(len(contents)) as threads:
            assert set(threads.map(lambda key: s3("PUT", f"/bucket/{key}", contents[key]).status, contents)) == {200}
        for row, (key, data) in zip(rows(cluster[0], "object", "bucket"), contents.items(), strict=True):
            assert s3("GET", f"/bucket/{key}").body == data
            with node.uploads.open_upload(UploadRequest("bucket")) as upload:
                stored = upload.write(lambda _, data=data: (it for it in (data[:1], data[1:]))).content
            assert tuple(value_of(row).get(name, "") for name in stored._fields) == stored


def test_a_lost_local_leaf_that_is_also_in_a_stripe(tmp_path: Path) -> None:
    leaves = [random.Random(number).randbytes(1024 * KIB) for number in range(12)]
    with serving(tmp_path, 3, cluster__parity="2+1", cluster__replicas="2") as cluster:
        s3 = S3Client([int(cluster[0].options["s3.listen"].rpartition(":")[2])])
        assert s3("PUT", "/bucket").status == s3("PUT", "/bucket/all", b"".join(leaves)).status == 200
        for number, leaf in enumerate(leaves):
            assert s3("PUT", f"/bucket/{number}", leaf).status == 200
        lost = [it for it in block_copies(cluster[0].data_dir) if it.read() in leaves]
        assert lost
        for file in lost:
            file.unlink()
        for number, leaf in enumerate(leaves):
            assert s3("GET", f"/bucket/{number}", headers={"range": "bytes=5-999"}).body == leaf[5:1000]
        assert "Traceback" not in cluster[0].log()
