"""Handles the verbs with which a client compares its files with stored ones. None of them keeps any state."""

import bisect
import itertools
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import batched

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.config import Config
from p2pfs.content.progress import keeping_alive
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import BATCH_SIZE, find_blocks, find_incomplete
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.delta import FileRanges
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import Session, handles
from p2pfs.net.pacing.sending import Chunks
from p2pfs.pins import delta_verbs
from p2pfs.pins.delta_verbs import Asked, Described, Missing, Previous, PreviousQuery
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.versions import Versions, checked_name
from p2pfs.transfers.streams import Streams

SIGNED_BYTES = 16 << 20
"""How much content one part describes. Its buffers are given back before the part is sent."""


@dataclass
class DifferenceHandlers:
    """Says what the cluster has, describes it, and sends the ranges that a client lacks."""

    config: Callable[[], Config]
    local: LocalStore
    stripes: StripeStore
    reader: Reader
    resolver: Resolver
    versions: Versions
    streams: Streams
    reach: Reach = EVERYWHERE

    @handles(delta_verbs.PREVIOUS, admits_limited=True)
    def previous(self, session: Session, query: PreviousQuery) -> Previous:
        """Find the version that a store should be compared with. Only a `like` that is not there is an error."""
        name, overlaps = query.name.removeprefix(PIN_SCHEME), Overlaps(self.resolver.catalog, self.stripes.fetcher)
        if query.like is not None:
            like = self.resolver.find_plain(query.like)
            cid: CID | None = like.cid
            pin = self.versions.newest(checked_name(name)) or like.pin
        elif query.name.startswith(SCHEME):
            pin, cid = None, self._object(query.name)
        else:
            pin = self.versions.newest(checked_name(name))
            cid = None if pin is None else self.resolver.find_to_read(str(pin.cid)).cid
            if pin is None and (place := overlaps.places_of([name]).get(name)):
                pin, cid = place.directory, overlaps.entry_at(place)
                self.reach.follow(pin.cid, [cid] if cid else [])
        storage = self.config().storage
        chunker = query.chunker or (pin and pin.chunker) or query.default_chunker or storage.chunker
        profile(chunker, hash := query.hash or storage.hash)
        if cid is not None:
            self.reach.follow_version(cid)
        return Previous(cid, chunker, hash)

    def _object(self, name: str) -> CID | None:
        try:
            return self.resolver.find_plain(name).cid
        except (errors.NotFound, errors.Encrypted, errors.Unavailable, errors.Unready):
            return None

    @handles(delta_verbs.MISSING, admits_limited=True)
    def missing(self, session: Session, asked: Asked) -> Missing:
        """Say which blocks can be neither read nor rebuilt. It promises nothing: only a store renews the others."""
        with keeping_alive(session):
            readable = self.reach.readable(asked.cids)
            missing = set(asked.cids).difference(readable)  # whether or not someone else has stored them
            for cids in map(list, batched([it for it in readable if not it.is_identity], BATCH_SIZE)):
                try:
                    missing.update(
                        find_incomplete(self.stripes, cids) if asked.is_deep
                        else find_blocks(self.stripes, cids, "check")[1]
                    )
                except errors.Unready:  # the stripes are not known yet
                    missing.update(cids)
        return Missing([number for number, cid in enumerate(asked.cids) if cid in missing])

    @handles(delta_verbs.CHUNKS, admits_limited=True)
    def chunks(self, session: Session, request: Described) -> None:
        """Send the signatures of all ranges, in order."""
        if sum(len(file.ranges) for file in request.files) > delta.MAX_RANGES:
            raise errors.TooBig(f"CHUNKS describes at most {delta.MAX_RANGES} ranges")
        ahead = self.reader.read_ahead(session.quota_key)
        for file in request.files:
            size = self.reader.file_size(cid := self._file(file))
            for start, end in file.ranges:
                signer, stop = delta.Signer(file.chunk_bytes), min(end, size)
                for first in range(start, stop, SIGNED_BYTES):
                    last = min(stop, first + SIGNED_BYTES)
                    with closing(self.reader.stream(cid, first, last, ahead)) as pieces:
                        signatures = [self.local.run(signer.add, piece) for piece in pieces]
                    session.part(b"".join(signatures), signer.add(b"", is_last=last == stop))

    @handles(delta_verbs.RANGES, admits_limited=True)
    def ranges(self, session: Session, file: FileRanges) -> None:
        """Send a compressed frame for each MiB of the file that the ranges touch. Each leaf is read once."""
        if len(file.ranges) > delta.MAX_RANGES or file.size > delta.WINDOW_BYTES:
            raise errors.TooBig(f"RANGES sends at most {delta.MAX_RANGES} ranges and {delta.WINDOW_BYTES} bytes")
        cid, groups = self._file(file), list(delta.grouped(file.ranges, zstd_frames.MAX_CONTENT_BYTES))
        starts = [0]  # of the frames in the response, for a slow client that has a part of one

        def read(sent: int, ahead: ReadAhead) -> Chunks:
            del starts[bisect.bisect_right(starts, sent) :]
            rest = groups[len(starts) - 1 :]
            with closing(self.reader.stream_ranges(cid, itertools.chain.from_iterable(rest), ahead)) as pieces:
                for group in rest:
                    if not (data := _take(pieces, delta.total_bytes(group))):
                        return
                    frame = self.local.run(zstd_frames.pack, data)
                    starts.append((start := starts[-1]) + len(frame))
                    yield frame[max(0, sent - start) :]

        self.streams.send_parts(session, read)

    def _file(self, file: FileRanges) -> CID:
        offsets = list(itertools.chain.from_iterable(file.ranges))
        if offsets != sorted(offsets):
            raise errors.UsageError("the ranges of a file must be in ascending order, and must not overlap")
        return self.resolver.find_plain(file.ref).cid


def _take(pieces: Iterator[bytes | memoryview], size: int) -> bytearray:
    data = bytearray()
    while len(data) < size and (piece := next(pieces, None)) is not None:
        data += piece
    return data
