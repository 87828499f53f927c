"""Sends only what has changed of a stream, one window at a time (docs/internals/DELTA.md#streams)."""

import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs.base.thread_pool import ThreadPool
from p2pfs.client import chunks
from p2pfs.client.download.dir_blocks import RecentBlocks
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.client.upload.plan import Leaf, StoredRange
from p2pfs.client.upload.windows import UNUSABLE, Base, Window, compare_windows
from p2pfs.formats import delta
from p2pfs.formats.delta import Chunk, FileRanges
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import Chunker, Profile
from p2pfs.formats.ipld.multihash import Multihash, multihash
from p2pfs.formats.zstd_frames import Compressor
from p2pfs.pins.verbs import READ, ReadRange
from p2pfs.protocol.verbs import MAX_PART, MAX_SMALL

WINDOW_BYTES, MARGIN_BYTES = 16 << 20, 4 << 20
"""A window is compared with the same one of the base, shifted as the window before was, and a margin on each side."""


class StreamSender:
    """Sends the records within one FILE. A thread compares each window while the one before it is sent."""

    def __init__(
        self, calls: Calls, deadline: Deadline, out: RequestStream[Any], base: CID, profile: Profile, attributes: bytes
    ) -> None:
        self._calls, self._deadline, self._out, self._base, self._profile = calls, deadline, out, base, profile
        self._load = RecentBlocks(calls, deadline)
        self._layout = BalancedLayout(profile, attributes)
        self._compressor = Compressor()
        self._compared = self._sent = 0
        self._shift = 0
        """How much further on the base had the last window."""
        self._last_leaves = set[Multihash]()
        self._has_copies = False

    def send(self, pieces: Iterable[bytes]) -> None:
        """Send the content and its END."""
        with ThreadPool(1, "compare") as pool:
            last = None
            for data, lengths in self._windows(pieces):
                ahead = data, pool.submit(functools.partial(self._compare, data, lengths))
                if last is not None:
                    self._send_window(last[0], last[1].result())
                last = ahead
            if last is not None:
                self._send_window(last[0], last[1].result())
        if self._has_copies:  # chunks are matched by a weak hash
            self._out.buffer_record("EXPECT", self._layout.finish()[0].cid, self._sent)
        self._out.record("END")

    def _windows(self, pieces: Iterable[bytes]) -> Iterator[tuple[memoryview, list[int]]]:
        """Yield runs of whole leaves, each with their lengths."""
        chunker, buffer = Chunker(self._profile), bytearray()
        for piece in pieces:
            buffer += piece
            self._out.keepalive()
            if len(buffer) >= WINDOW_BYTES:
                lengths = chunker.split(view := memoryview(buffer), is_end=False)
                buffer = bytearray(view[sum(lengths) :])
                yield view[: sum(lengths)], lengths
        if buffer:
            yield memoryview(buffer), chunker.split(buffer, is_end=True)

    @functools.cached_property
    def _base_size(self) -> int:
        """0 if the base is no file, or has lost a block: a stream cannot be sent again after STALE."""
        with contextlib.suppress(*UNUSABLE):
            size = self._calls.call(self._deadline, READ, ReadRange(str(self._base), 0, 0)).size
            return 0 if chunks.missing(self._calls, self._deadline, [self._base], is_deep=True) else size
        return 0

    def _compare(self, data: memoryview, lengths: list[int]) -> list[StoredRange]:
        start, leaves = self._compared, list[Leaf]()
        for length in lengths:
            content = data[self._compared - start :][:length]
            leaves.append(leaf := Leaf(self._compared, length, multihash(self._profile.hash_code, content)))
            self._layout.add(DagLink(leaf.cid, length, length))
            self._compared += length
        if self._compared <= MAX_SMALL:
            return []
        own, spans = {it.multihash for it in leaves}, []
        first = max(0, start + self._shift - MARGIN_BYTES)
        if first < (last := min(self._base_size, self._compared + self._shift + MARGIN_BYTES)):
            with contextlib.suppress(*UNUSABLE):
                spans = list(dag.spans(self._load, self._base, first, last))
        base = Base.of(self._base, spans, own | self._last_leaves, max(self._base_size, self._compared))
        window = Window(leaves, base, functools.partial(_chunks_of, data, start))
        (matches,) = compare_windows(self._calls, self._deadline, [window])
        copies = sorted([*matches.leaves, *matches.chunks])
        # The longest match leads: a short one may be padding, which the base has anywhere.
        if longest := max((it for it in copies if it.file == self._base), key=lambda it: it.length, default=None):
            self._shift = longest.source - longest.offset
        self._last_leaves = own
        return copies

    def _send_window(self, data: memoryview, copies: list[StoredRange]) -> None:
        done = 0
        for copy in copies:
            self._send_bytes(data[done : copy.offset - self._sent], is_compressed=True)
            self._out.buffer_record("COPY", copy.file, copy.source, copy.length)
            done = copy.offset - self._sent + copy.length
        self._send_bytes(data[done:], is_compressed=bool(copies))
        self._out.flush()
        self._sent += len(data)
        self._has_copies |= bool(copies)

    def _send_bytes(self, data: memoryview, is_compressed: bool) -> None:
        step = MAX_PART // 2 if is_compressed else MAX_PART  # a piece may grow a little
        for piece in (data[it : it + step] for it in range(0, len(data), step)):
            if is_compressed:
                self._out.buffer_record("ZSTD", body=self._compressor.add(piece))
            else:
                self._out.record("PART", body=piece)


def _chunks_of(data: memoryview, offset: int, file: FileRanges) -> list[Chunk]:
    ranges = (data[start - offset : stop - offset] for start, stop in file.ranges)
    signatures = (
        delta.sign((it[at : at + MAX_PART] for at in range(0, len(it), MAX_PART)), file.chunk_bytes) for it in ranges
    )
    return delta.parse_chunks([file], b"".join(signatures))[0]
