"""Uploads with thousands of parts. Real ones would take 49 GiB, so the rows of a few real parts are repeated."""

import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from devtools.harness.cluster import Node
from devtools.harness.s3 import S3Client, S3Response
from p2pfs.buckets.rows import PART, to_objects
from p2pfs.gateway.s3.handlers.multipart import MIN_PART_BYTES
from p2pfs.ledger.rows import RowKey
from tests.cluster import buckets

CONTENT = random.Random(2).randbytes(MIN_PART_BYTES + 1)


class Upload(NamedTuple):
    path: str
    query: dict[str, str]
    document: bytes
    size: int

    def complete(self, s3: S3Client, headers: Mapping[str, str] = {}) -> S3Response:
        return s3("POST", self.path, self.document, self.query, headers)


def write_rows(node: Node, rows: Sequence[tuple[RowKey, str | None]], per_change: int) -> None:
    for start in range(0, len(rows), per_change):
        buckets.change(node, *rows[start : start + per_change])


def upload_with_parts(
    node: Node, s3: S3Client, path: str, sizes: Sequence[int], headers: Mapping[str, str] = {},
    part_headers: Mapping[str, str] = {},
) -> Upload:
    """Each part is a prefix of CONTENT. If it is encrypted, only the first of each size can be read."""
    query = {"uploadId": s3("POST", path, query={"uploads": ""}, headers=headers).texts("UploadId")[0]}
    etags = {}
    for size in dict.fromkeys(sizes):
        response = s3("PUT", path, CONTENT[:size], query | {"partNumber": str(sizes.index(size) + 1)}, part_headers)
        assert response.status == 200, response.body
        etags[size] = response.headers["ETag"]
    start = RowKey(PART, path.split("/")[1], query["uploadId"], 0)
    with buckets.Gateway(str(node.control)) as gateway:
        real = {it.length: it for it in to_objects(gateway.ledger.rows_after(start, len(etags)))}
    rows = [(start._replace(version=at), real[size].replace(id=at).value()) for at, size in enumerate(sizes, 1)]
    write_rows(node, rows, 500)
    parts = (f"<Part><PartNumber>{at}</PartNumber><ETag>{etags[it]}</ETag></Part>" for at, it in enumerate(sizes, 1))
    document = f"<CompleteMultipartUpload>{''.join(parts)}</CompleteMultipartUpload>".encode()
    return Upload(path, query, document, sum(sizes))
