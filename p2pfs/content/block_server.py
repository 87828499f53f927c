"""Serves the requests with which other members find, store and read this node's blocks (`protocol/block_verbs.py`)."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.content.buffer_slots import Slots, read_local
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.blocks.store_interface import PutResult
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.stripe_disks import StripeBlock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.redundancy import is_map_cid
from p2pfs.formats.stripes.stripe_map import MAX_STRIPES, MapBlock, cuts_in, encode
from p2pfs.net.handler_session import REPLIED, Replied, Session, handles
from p2pfs.protocol import block_verbs
from p2pfs.protocol.block_verbs import BlocksFollow, Cids, Listed, Listing, PutOutcomes, Question, Tokens, Wanted
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_RUN, MAX_SMALL

QUICK_MAP_BYTES = 4096
"""Decoding this takes less time than starting a job."""
BUFFER_WAIT_S = 10.0
"""How long a request waits for a buffer: longer than a full disk queue takes, shorter than the caller's timeout."""
LATER_WAIT_S = 2.0
"""The same once some blocks of a request are stored, so that an impatient caller still learns of them."""


class BlockServer:
    """Moves blocks between a member's socket and the disks, through that member's share of `buffers`."""

    def __init__(self, local: LocalStore, stripes: StripeStore, buffers: BufferPool) -> None:
        self._local = local
        self._stripes = stripes
        self._buffers = buffers

    def _buffer(self, session: Session) -> contextlib.AbstractContextManager[memoryview]:
        return self._buffers.share_for(session.quota_key).buffer(BUFFER_WAIT_S)

    def _slots(self, session: Session, run: Sequence[Listed], wait_s: float) -> contextlib.closing[Slots]:
        return contextlib.closing(Slots(self._buffers.share_for(session.quota_key), [it.size for it in run], wait_s))

    # --- storing -------------------------------------------------------------------------------------

    @handles(block_verbs.PUTBLOCKS)
    def _put(self, session: Session, request: BlocksFollow) -> PutOutcomes:
        if request.listing_bytes > min(block_verbs.MAX_LISTING_BYTES, session.unread_bytes):
            raise errors.TooBig(f"a listing of {request.listing_bytes} bytes in a body of {session.unread_bytes}")
        session.body_into(listing := memoryview(bytearray(request.listing_bytes)))
        return self._store(session, Listing.from_body(bytes(listing)))

    def _store(self, session: Session, listing: Listing) -> PutOutcomes:
        """Store the blocks that are the rest of the request's body."""
        size = sum(it.size for it in listing)
        if size != session.unread_bytes:
            raise errors.ProtocolError(f"blocks of {size} bytes are listed, and {session.unread_bytes} follow")
        if len({it.earlier is None for it in listing}) > 1:
            raise errors.ProtocolError("replicas and blocks of stripes cannot share a request")
        is_replicas = listing[0].earlier is None
        if size > (limit := MAX_BLOCK if is_replicas else MAX_RUN):
            raise errors.TooBig(f"blocks of {size} bytes in one request, at most {limit}")
        return self._store_replicas(session, listing) if is_replicas else self._store_stripes(session, listing)

    def _store_replicas(self, session: Session, listing: Listing) -> PutOutcomes:
        """Read the blocks into one buffer, and store them."""
        size, results = session.unread_bytes, list[PutResult]()
        hashes = [it.cid.multihash for it in listing]
        bounds = itertools.pairwise(itertools.accumulate((it.size for it in listing), initial=0))
        self._local.await_recount(BUFFER_WAIT_S)
        with self._buffer(session) as view, view[:size] as body:
            session.body_into(body)
            contents = [body[start:end] for start, end in bounds]
            if size > MAX_SMALL and len(listing) == 1:
                # It is aligned already, and must not queue behind the few jobs that batches get.
                results.append(self._local.put(hashes[0], body))
            else:
                contents = direct_io.align(view, size, contents)
                results += self._local.put_many(list(zip(hashes, contents, strict=True)))
            for listed, content in zip(listing, contents, strict=True):
                self._note_cuts(listed.cid, content)
        return PutOutcomes(it if isinstance(it, errors.P2pfsError) else (block_verbs.NO_DISK, it) for it in results)

    def _note_cuts(self, cid: CID, data: memoryview) -> None:
        """Every member is sent a new stripe map before its store is acknowledged."""
        if is_map_cid(cid):
            is_quick = len(data) <= QUICK_MAP_BYTES
            self._stripes.note_cuts(cuts_in(cid, data) if is_quick else self._local.run(cuts_in, cid, data))

    def _store_stripes(self, session: Session, run: Listing) -> PutOutcomes:
        """Store each block on a disk that has none of its earlier ones, as many at a time as fit into the buffers."""
        _check_run(run)
        self._local.await_recount(BUFFER_WAIT_S)
        outcomes = PutOutcomes()
        try:
            while rest := run[len(outcomes) :]:
                with self._slots(session, rest, LATER_WAIT_S if outcomes else BUFFER_WAIT_S) as slots:
                    session.body_into(*slots.views)
                    blocks = [
                        StripeBlock(cid.multihash, view, [it.multihash for it in earlier or ()])
                        for (cid, _, earlier), view in zip(rest, slots.views, strict=False)
                    ]
                    outcomes += self._stripes.here.put_many(blocks, is_verified=False)
        except (errors.Busy, errors.NoSpace) as error:
            if not outcomes:
                raise
            session.skip_body()  # the caller needs the tokens so far, to roll those blocks back
            outcomes += [error] * (len(run) - len(outcomes))
        return outcomes

    @handles(block_verbs.DISCARD)
    def _discard(self, session: Session, tokens: Tokens) -> int:
        return self._local.discard([(cid.multihash, token) for cid, token in tokens])

    # --- reading -------------------------------------------------------------------------------------

    @handles(block_verbs.GETBLOCKS)
    def _send(self, session: Session, wanted: Wanted) -> Replied:
        """Respond with the lengths of the blocks and their content."""
        with self._read(session, wanted) as found:
            contents = [it or b"" for it in found]
            header = b"".join(block_verbs.LENGTH.pack(len(it)) for it in contents)
            # Each piece costs a TLS record and a system call, which is more than a copy of a small block.
            session.reply(header, *([b"".join(contents)] if wanted.mode == "small" else contents))
        return REPLIED

    @contextlib.contextmanager
    def _read(self, session: Session, wanted: Wanted) -> Iterator[Sequence[bytes | memoryview | None]]:
        """Lend the content of each block, or None for one that is left out."""
        mode, listing = wanted
        hashes = [it.cid.multihash for it in listing]
        if mode == "run":
            _check_run(listing)
            with self._slots(session, listing, BUFFER_WAIT_S) as slots:
                lengths = read_local(self._local, list(zip(hashes, slots.views, strict=False)), [slots])
                yield [
                    view[:length] if view is not None and isinstance(length, int) else None
                    for _, view, length in itertools.zip_longest(listing, slots.views, lengths)
                ]
        elif mode == "small":
            with self._buffer(session) as view:
                results = self._local.read_small(hashes, view)
            yield [
                it if isinstance(it, bytes) and len(it) <= listed.size else None
                for it, listed in zip(results, listing, strict=True)
            ]
        elif len(listing) == 1:
            with self._buffer(session) as view:
                length = self._local.read(hashes[0], view, skip_verify=mode == "search")
                with view[:length] as content:
                    yield [content]
        else:
            raise errors.TooBig(f"{len(listing)} blocks to {mode}, at most one")

    # --- finding -------------------------------------------------------------------------------------

    @handles(block_verbs.HAVE)
    def _have(self, session: Session, question: Question) -> bytes:
        mode, blocks = question.mode, [cid.multihash for cid in question.body]
        if mode == "count":
            return b"".join(b"%d" % min(9, it) for it in self._local.count_copies(blocks))
        if mode in ("index", "verify"):
            flags = [bool(disks) for disks in self._stripes.here.locate(blocks, mode)]
        else:
            flags = self._local.have(blocks, renew=mode == "renew")
        return bytes(b"01"[flag] for flag in flags)

    @handles(block_verbs.LOCATE)
    def _locate(self, session: Session, question: Question) -> bytes:
        here, blocks = self._stripes.here, [cid.multihash for cid in question.body]
        if len(blocks) > block_verbs.MAX_LOCATED:
            raise errors.TooBig(f"{len(blocks)} CIDs, at most {block_verbs.MAX_LOCATED}")
        if question.mode == "cuts":
            return encode(MapBlock([it for row in here.stripes_of(blocks) for it in row if it.cut][:MAX_STRIPES])).data
        return block_verbs.format_locations(here.locate(blocks, question.mode))

    @handles(block_verbs.BEHIND)
    def _behind(self, session: Session, cids: Cids) -> Cids:
        if len(cids) != 1:
            raise errors.ProtocolError(f"{len(cids)} CIDs, expected one")
        block, size = cids[0].multihash, block_verbs.MAX_HAVE_CIDS
        blocks = self._local.run(self._stripes.here.on_disks.pack_with, [block], is_small=True)
        following = blocks.index(block) + 1 if block in blocks else len(blocks)
        window = blocks[following - following % size :][:size] if following < len(blocks) else []
        return Cids(CID(RAW, it) for it in window)


def _check_run(run: Listing) -> None:
    if len(run) > block_verbs.MAX_RUN_BLOCKS:
        raise errors.TooBig(f"{len(run)} blocks in a run, at most {block_verbs.MAX_RUN_BLOCKS}")
    if any(cid.is_identity for it in run for cid in (it.cid, *(it.earlier or ()))):
        raise errors.ProtocolError("an identity CID names no stored block")
