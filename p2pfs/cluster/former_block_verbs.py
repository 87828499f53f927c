"""Translates between PUTBLOCKS and GETBLOCKS and the eight verbs that 0.9.0 has for them, in both directions.

It is deleted with `Feature.CURRENT_VERBS`.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.client_connection import Buffer, Connection
from p2pfs.net.handler_session import REPLIED, Replied, Session, handles
from p2pfs.protocol import block_batch
from p2pfs.protocol.arguments import CidWord, Word
from p2pfs.protocol.block_verbs import (
    LENGTH,
    NO_DISK,
    Listed,
    Listing,
    PutOutcomes,
    ReadMode,
    Wanted,
    format_earlier,
    parse_earlier,
    parse_listed,
)
from p2pfs.protocol.rights import MEMBER
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_MESSAGE, MAX_RUN, MAX_SMALL, NOTHING, Verb

MAX_NAMED = 48
"""This many CIDs of any hash fit into the line of a STOW."""


class _Block(NamedTuple):
    cid: CidWord


class _StripeBlock(NamedTuple):
    cid: CidWord
    earlier: Word


class _Run(NamedTuple):
    blocks: Word


class _StripeRun(NamedTuple):
    blocks: Word
    earlier: Word


PUT = Verb("PUT", _Block, bytes, MEMBER, MAX_BLOCK)
PUTS = Verb("PUTS", NOTHING, bytes, MEMBER, MAX_BLOCK)
PLACE = Verb("PLACE", _StripeBlock, PutOutcomes, MEMBER, MAX_BLOCK)
STOW = Verb("STOW", _StripeRun, PutOutcomes, MEMBER, MAX_RUN)
GET = Verb("GET", _Block, bytes, MEMBER)
TAKE = Verb("TAKE", _Block, bytes, MEMBER)
TAKES = Verb("TAKES", _Run, bytes, MEMBER)
GETS = Verb("GETS", bytes, bytes, MEMBER, MAX_MESSAGE)


def _format_run(listing: Listing) -> str:
    return ",".join(f"{it.cid}:{it.size}" for it in listing)


def parse_run(blocks: str, earlier: str | None = None) -> Listing:
    """Decode the words of TAKES or STOW. Raises ProtocolError or a subclass."""
    sized = [word.partition(b":") for word in blocks.encode("utf-8", "replace").split(b",")]
    groups = [None] * len(sized) if earlier is None else earlier.encode("utf-8", "replace").split(b"/")
    if len(groups) != len(sized):
        raise errors.ProtocolError(f"got {len(groups)} lists of earlier blocks for {len(sized)} blocks")
    return Listing(parse_listed(cid, size, group) for (cid, _, size), group in zip(sized, groups, strict=True))


# --- to 0.9.0 ------------------------------------------------------------------------------------------

def put_blocks(connection: Connection, listing: Listing, contents: Sequence[Buffer], wait_s: float) -> PutOutcomes:
    """Do what PUTBLOCKS does."""
    if listing[0].earlier is not None:
        words = _format_run(listing), "/".join(format_earlier(it.earlier or ()) for it in listing)
        return PutOutcomes.from_body(connection.request_joined(STOW.name, *words, pieces=contents, first_byte_s=wait_s))
    if len(listing) == 1 and listing[0].size > MAX_SMALL:
        response = connection.request(PUT.name, listing[0].cid, body=contents[0], first_byte_s=wait_s)
    else:
        batch = block_batch.pack(zip((it.cid for it in listing), contents, strict=True))
        response = connection.request(PUTS.name, body=batch, first_byte_s=wait_s)
    return PutOutcomes.from_body(b"\n".join(f"{NO_DISK} ".encode() + line for line in response.split(b"\n")))


def get_blocks(
    connection: Connection, wanted: Wanted, into: Sequence[memoryview],
    views_for: Callable[[bytes, int], Sequence[memoryview]], wait_s: float,
) -> Sequence[memoryview]:
    """Do what GETBLOCKS does. `views_for` is as for `Connection.request_scattered`."""
    mode, listing = wanted
    if mode == "run":
        return connection.request_scattered(
            TAKES.name, _format_run(listing), header_bytes=LENGTH.size * len(listing), views_for=views_for,
            first_byte_s=wait_s,
        )
    if mode == "small":
        response = connection.call(GETS, block_batch.pack_cids(it.cid for it in listing), wait_s)
        found = dict(block_batch.unpack(memoryview(response)))
        if found.keys() - {it.cid for it in listing}:
            raise errors.ProtocolError("the response has blocks that were not requested")
        return [found.get(it.cid, memoryview(b"")) for it in listing]
    verb = GET if mode == "verify" else TAKE
    return [into[0][: connection.request_into(into[0], verb.name, listing[0].cid, first_byte_s=wait_s)]]


# --- from 0.9.0 ----------------------------------------------------------------------------------------

class _Server(Protocol):
    """`content.block_server.BlockServer`."""

    def store(self, session: Session, listing: Listing) -> PutOutcomes: ...

    def store_replicas(
        self, session: Session, split: Callable[[memoryview], Sequence[tuple[CID, memoryview]]]
    ) -> PutOutcomes: ...

    def send(self, session: Session, wanted: Wanted, /) -> bytes | Replied: ...

    def read(self, session: Session, wanted: Wanted) -> AbstractContextManager[Sequence[Buffer | None]]: ...


class FormerBlockServer:
    """Serves a member of 0.9.0."""

    def __init__(self, server: _Server) -> None:
        self._server = server

    @handles(PUT)
    def _put(self, session: Session, block: _Block) -> bytes:
        return _without_disks(self._store_one(session, block.cid, None))

    @handles(PUTS)
    def _put_batch(self, session: Session, _: None) -> bytes:
        return _without_disks(self._server.store_replicas(session, lambda body: block_batch.unpack(body, MAX_BLOCK)))

    @handles(PLACE)
    def _place(self, session: Session, block: _StripeBlock) -> PutOutcomes:
        """0.9.0 sends it until it has had a response to HELLO."""
        return self._store_one(session, block.cid, parse_earlier(block.earlier.encode("utf-8", "replace")))

    @handles(STOW)
    def _place_run(self, session: Session, run: _StripeRun) -> PutOutcomes:
        return self._server.store(session, parse_run(*run))

    def _store_one(self, session: Session, cid: CID, earlier: list[CID] | None) -> PutOutcomes:
        outcomes = self._server.store(session, Listing([Listed(cid, session.unread_bytes, earlier)]))
        if isinstance(outcomes[0], errors.P2pfsError):
            raise outcomes[0]
        return outcomes

    @handles(GET)
    def _get(self, session: Session, block: _Block) -> Replied:
        return self._send_one(session, "verify", block.cid)

    @handles(TAKE)
    def _take(self, session: Session, block: _Block) -> Replied:
        return self._send_one(session, "search", block.cid)

    def _send_one(self, session: Session, mode: ReadMode, cid: CID) -> Replied:
        with self._server.read(session, Wanted(mode, Listing([Listed(cid, MAX_BLOCK)]))) as (content,):
            session.reply(content or b"")
        return REPLIED

    @handles(TAKES)
    def _take_run(self, session: Session, run: _Run) -> bytes | Replied:
        return self._server.send(session, Wanted("run", parse_run(run.blocks)))

    @handles(GETS)
    def _get_batch(self, session: Session, body: bytes) -> bytes:
        cids = block_batch.unpack_cids(body, block_batch.MAX_BLOCKS_PER_BATCH)
        with self._server.read(session, Wanted("small", Listing(Listed(cid, MAX_SMALL) for cid in cids))) as contents:
            return block_batch.pack((cid, it) for cid, it in zip(cids, contents, strict=True) if it is not None)


def _without_disks(outcomes: PutOutcomes) -> bytes:
    return b"\n".join(line.partition(b" ")[2] for line in outcomes.to_body().split(b"\n"))
