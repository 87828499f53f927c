"""Writes objects of seeded sizes and part layouts in every kind of encryption, and reads seeded ranges of them."""

import itertools
import random
from collections.abc import Iterator, Mapping

import pytest

from devtools.harness.cluster import Node
from devtools.harness.s3 import S3Client
from p2pfs import Client
from p2pfs.formats.crypt import segments
from p2pfs.gateway.s3.handlers.multipart import MIN_PART_BYTES
from p2pfs.protocol import wire
from tests.cluster import buckets
from tests.cluster.encryption.sse_requests import MODES, SSE_C, begin, complete

Headers = Mapping[str, str]
SEGMENT_ENDS = list(itertools.accumulate(map(segments.capacity, range(6))))
SIZES = [0, wire.MAX_SMALL - segments.ciphertext_size(0), wire.MAX_SMALL, *SEGMENT_ENDS[:2], segments.SEGMENT_BYTES]
"""At these sizes an object leaves the batches, or gets another segment."""

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with buckets.serving(tmp_path_factory.mktemp("node")) as cluster:
        cluster[0].cli("s3", "kms", "new", "named")
        cluster[0].cli("s3", "mb", "bucket")
        yield cluster[0]


class Writer:
    """Makes objects from new bytes and from earlier objects, and remembers what they must contain."""

    def __init__(self, send: S3Client, seed: int) -> None:
        self.objects: dict[str, tuple[list[bytes], Headers]] = {}
        self._send = send
        self._rng = random.Random(seed)
        self._prefix = f"/bucket/{seed}/"

    def near(self, places: list[int]) -> int:
        return max(0, self._rng.choice(places) + self._rng.choice((-1, 0, 0, 1)))

    def add(self, kind: str, mode: Headers) -> None:
        path = f"{self._prefix}{len(self.objects)}"
        self.objects[path] = getattr(self, f"_{kind}")(path, mode), mode

    def _put(self, path: str, mode: Headers) -> list[bytes]:
        content = self._rng.randbytes(self.near(SIZES))
        assert self._send("PUT", path, content, headers=mode).status == 200
        return [content]

    def _copy(self, path: str, mode: Headers) -> list[bytes]:
        parts, source = self._source()
        assert self._send("PUT", path, headers={**mode, **source}).status == 200
        return parts

    def _upload(self, path: str, mode: Headers) -> list[bytes]:
        sizes = [self.near([MIN_PART_BYTES + 1, SEGMENT_ENDS[-1]]) for _ in range(self._rng.randrange(3))]
        upload, parts = begin(self._send, path, mode), []
        for number, size in enumerate([*sizes, self.near(SIZES)], 1):
            query, (pieces, source) = {**upload, "partNumber": str(number)}, self._source()
            if 0 < size <= len(whole := b"".join(pieces)):
                start = self._rng.randint(0, len(whole) - size)
                parts.append(whole[start : start + size])
                source["x-amz-copy-source-range"] = f"bytes={start}-{start + size - 1}"
                assert self._send("PUT", path, b"", query, {**mode, **source}).status == 200
            else:
                parts.append(self._rng.randbytes(size))
                assert self._send("PUT", path, parts[-1], query, mode).status == 200
        assert complete(self._send, path, upload, len(parts)).status == 200
        return parts

    def _source(self) -> tuple[list[bytes], dict[str, str]]:
        path, (parts, mode) = self._rng.choice(list(self.objects.items()))
        key = {name.replace("x-amz-", "x-amz-copy-source-"): it for name, it in mode.items() if mode is SSE_C}
        return parts, {"x-amz-copy-source": path, **key}


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=pytest.mark.slow) for it in range(1, 8))])
def test_what_was_written_is_read(node: Node, seed: int) -> None:
    send = S3Client([int(node.options["s3.listen"].rpartition(":")[2])])
    writer = Writer(send, seed)
    for kind, mode in itertools.product(("put", "upload", "copy"), MODES.values()):
        writer.add(kind, mode)
    with Client(node.control) as client:
        for path, (parts, mode) in writer.objects.items():
            whole, key = b"".join(parts), SSE_C if mode is SSE_C else {}
            assert send("GET", path, headers=key).body == whole, path
            starts = list(itertools.accumulate(map(len, parts), initial=0))
            edges = [start + end for start in starts for end in (0, *SEGMENT_ENDS) if start + end <= len(whole)]
            for _ in range(6 if whole else 0):
                first, last = sorted(min(writer.near(edges), len(whole) - 1) for _ in range(2))
                got = send("GET", path, headers={**key, "Range": f"bytes={first}-{last}"}).body
                assert got == whole[first : last + 1], (path, first, last)
                assert key or b"".join(client.read(f"s3:/{path}", first, last + 1 - first)) == got, (path, first, last)
