"""The limits of docs/internals/LIMITS.md that parity or encryption could affect, because they make rows and messages
longer.
"""

import bisect
import itertools
import random
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import Node
from devtools.harness.s3 import S3Client
from p2pfs import Client, errors
from p2pfs.buckets.rows import MAX_PLAIN_PARTS
from p2pfs.catalog.pins import MAX_NAME_BYTES
from p2pfs.formats.ipld.directory import MAX_NAME_BYTES as MAX_ENTRY_BYTES
from p2pfs.formats.ipld.directory import MAX_TARGET_BYTES
from p2pfs.gateway.s3.handlers.multipart import MIN_PART_BYTES
from p2pfs.gateway.s3.handlers.put_object import MAX_META_BYTES
from p2pfs.gateway.s3.paging import MAX_ENTRIES
from p2pfs.ledger.rows import MAX_KEY_BYTES, MAX_VALUE_BYTES, RowKey
from p2pfs.local.tree_walk import MAX_TREE_DEPTH
from p2pfs.s3_formats.website_config import MAX_LOCATION_LENGTH
from p2pfs.s3_formats.xml_documents import MAX_DELETE_KEYS, MAX_PARTS
from tests.cluster import buckets
from tests.cluster.encryption.sse_requests import MODES, SSE_C
from tests.cluster.operations.many_parts import CONTENT, upload_with_parts, write_rows
from tests.cluster.storage.parity_node import node_with_disks

pytestmark = pytest.mark.slow

STRIPED = random.Random(3).randbytes(600_000)
PROPERTIES = {
    "x-amz-meta-n": "v" * (MAX_META_BYTES - 1),
    "x-amz-tagging": urlencode({str(it).ljust(128, "k"): "v" * 256 for it in range(10)}),
    "x-amz-website-redirect-location": "/".ljust(MAX_LOCATION_LENGTH, "r"),
}
"""An object's metadata, tags and redirect, each at its limit."""
EVERY_MODE = pytest.mark.parametrize("mode", MODES)
_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with node_with_disks(tmp_path_factory.mktemp("coded"), 3, cluster__parity="2+1") as node:
        node.cli("s3", "kms", "new", "named")
        yield node
        assert "Traceback" not in node.log()


@pytest.fixture(scope="module")
def s3(node: Node) -> S3Client:
    return S3Client([int(node.options["s3.listen"].rpartition(":")[2])])


@pytest.fixture
def bucket(s3: S3Client) -> str:
    """The path of a new bucket with versioning and the longest name."""
    path = "/" + f"bucket-{next(_numbers)}-".ljust(63, "b")
    versioning = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert s3("PUT", path).status == s3("PUT", path, versioning, {"versioning": ""}).status == 200
    return path


def longest_key(number: int = 0) -> str:
    return f"{number:04}" + "é" * (MAX_KEY_BYTES // 2 - 2)


def key_headers(mode: str) -> dict[str, str]:
    return SSE_C if mode == "sse-c" else {}


def assert_completes(
    node: Node, s3: S3Client, path: str, sizes: list[int], mode: str, properties: dict[str, str] = PROPERTIES
) -> None:
    key = key_headers(mode)
    upload = upload_with_parts(node, s3, path, sizes, MODES[mode] | properties, key)
    pages = (s3("GET", path, query=upload.query | {"part-number-marker": str(it)}, headers=key) for it in (0, 9000))
    assert [len(it.texts("}Size")) for it in pages] == [min(1000, len(sizes)), len(sizes[9000:])]
    completed = upload.complete(s3, key)
    assert completed.status == 200, completed.body
    assert int(s3("HEAD", path, headers=key).headers["Content-Length"]) == upload.size
    start, size = (upload.size - sizes[-1], sizes[-1]) if mode == "plain" else (0, sizes[0])
    assert s3("GET", path, headers=key | {"Range": f"bytes={start}-{start + size - 1}"}).body == CONTENT[:size]


@EVERY_MODE
def test_the_most_parts(node: Node, s3: S3Client, bucket: str, mode: str) -> None:
    assert_completes(node, s3, f"{bucket}/{longest_key()}", [MIN_PART_BYTES] * MAX_PARTS, mode)
    last = s3("HEAD", f"{bucket}/{longest_key()}", query={"partNumber": str(MAX_PARTS)}, headers=key_headers(mode))
    assert int(last.headers["Content-Length"]) == MIN_PART_BYTES


@EVERY_MODE
def test_the_most_changes_of_the_part_size(node: Node, s3: S3Client, bucket: str, mode: str) -> None:
    sizes = [MIN_PART_BYTES + run % 2 for run in range(MAX_PLAIN_PARTS) for _ in range(MAX_PARTS // MAX_PLAIN_PARTS)]
    # An encrypted object needs its part sizes, and they share the 16 KiB of its row with the properties.
    properties = {name: it for name, it in PROPERTIES.items() if mode == "plain" or "redirect" not in name}
    assert_completes(node, s3, f"{bucket}/{longest_key()}", sizes, mode, properties)


def test_part_sizes_that_do_not_fit_beside_the_properties(node: Node, s3: S3Client, bucket: str) -> None:
    sizes = [MIN_PART_BYTES + run % 2 for run in range(MAX_PLAIN_PARTS) for _ in range(MAX_PARTS // MAX_PLAIN_PARTS)]
    upload = upload_with_parts(node, s3, f"{bucket}/key", sizes, SSE_C | PROPERTIES, SSE_C)
    refused = upload.complete(s3, SSE_C)
    assert refused.outcome == (400, "MetadataTooLarge") and b"use parts of equal size" in refused.body
    assert len(s3("GET", upload.path, query=upload.query, headers=SSE_C).texts("}Size")) == 1000


@EVERY_MODE
def test_an_upload_that_could_never_be_completed_is_not_begun(node: Node, s3: S3Client, bucket: str, mode: str) -> None:
    def properties(padding: int) -> dict[str, str]:
        return PROPERTIES | {"Content-Disposition": "d" * (padding // 2), "Content-Language": "l" * (padding // 2)}

    def is_refused(padding: int) -> bool:
        headers = MODES[mode] | properties(padding)
        return s3("POST", f"{bucket}/key", query={"uploads": ""}, headers=headers).status != 200

    most = bisect.bisect(range(MAX_VALUE_BYTES), False, key=is_refused) - 1
    assert_completes(node, s3, f"{bucket}/key", [MIN_PART_BYTES] * 99 + [MIN_PART_BYTES + 1], mode, properties(most))


def test_a_transaction_that_is_too_large_is_refused(node: Node) -> None:
    rows = [(RowKey("test", "", str(it)), {"padding": "x" * 16_000}) for it in range(40)]
    with pytest.raises(errors.Refused, match="the limit is 524288"):
        buckets.change(node, *rows)
    buckets.change(node, *rows[:32])


@EVERY_MODE
def test_full_pages_of_the_largest_rows(node: Node, s3: S3Client, bucket: str, mode: str) -> None:
    first, key = f"{bucket}/{longest_key()}", key_headers(mode)
    assert s3("PUT", first, STRIPED, headers=MODES[mode] | PROPERTIES).status == 200
    source = {name.replace("x-amz-", "x-amz-copy-source-"): it for name, it in key.items()}
    copy = {"x-amz-copy-source": urlencode({"": first})[1:]} | source | MODES[mode]
    assert s3("PUT", f"{bucket}/{longest_key(1)}", headers=copy).status == 200
    read = s3("GET", f"{bucket}/{longest_key(1)}", headers=key)
    assert (read.body, read.headers["x-amz-meta-n"]) == (STRIPED, PROPERTIES["x-amz-meta-n"])
    row, keys = buckets.rows(node, "object", bucket[1:])[0], [longest_key(it) for it in range(MAX_ENTRIES)]
    write_rows(node, [(row.row_key._replace(key=it), row.value) for it in keys[2:]], 20)
    assert s3("GET", bucket).texts("}Key") == s3("GET", bucket, query={"versions": ""}).texts("}Key") == keys
    assert len(node.json("ls", f"s3:/{bucket}")) == len(keys) == MAX_DELETE_KEYS
    document = f"<Delete>{''.join(f'<Object><Key>{it}</Key></Object>' for it in keys)}</Delete>".encode()
    assert len(s3("POST", bucket, document, {"delete": ""}).texts("}DeleteMarkerVersionId")) == len(keys)
    assert not s3("GET", bucket).texts("}Key")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_longest_names_in_the_deepest_directory(node: Node, tmp_path: Path, is_encrypted: bool) -> None:
    inner = Path(*"d" * (MAX_TREE_DEPTH - 1))
    file, link, target = inner / ("f" * MAX_ENTRY_BYTES), inner / ("l" * MAX_ENTRY_BYTES), "t" * (MAX_TARGET_BYTES - 1)
    (tmp_path / "in" / inner).mkdir(parents=True)
    (tmp_path / "in" / file).write_bytes(STRIPED)
    (tmp_path / "in" / link).symlink_to(target)
    with Client(str(node.control)) as client:
        stored = client.store(tmp_path / "in", name="n" * MAX_NAME_BYTES, encrypt=is_encrypted)
        client.get(stored.link if is_encrypted else "n" * MAX_NAME_BYTES, tmp_path / "out")
    assert (tmp_path / "out" / file).read_bytes() == STRIPED and str((tmp_path / "out" / link).readlink()) == target
