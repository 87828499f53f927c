"""Responds to `POST LINK?transfer`: many files, many listings, or the chunks or ranges of one file.

The node opens every path, a few at a time and only when it is their turn, so a response ends soon after its link.
A response is made in pieces of about a MiB, of which a slow client holds none in memory.
"""

import itertools
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import batched

from werkzeug.wrappers import Request, Response

from p2pfs import errors, green
from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import DAG_PB
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.block_loader import SmallBlock
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.entry_sources import decode_cursor, encode_cursor
from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.http.body import gather_document
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody, Read
from p2pfs.gateway.http.threads_and_buffers import compute
from p2pfs.gateway.share.link_lookup import open_paths, row_of
from p2pfs.gateway.share.transfer import head_of, list_page, reader
from p2pfs.shares import share_links, share_transfer
from p2pfs.shares.share_transfer import LATER, MISSING, PIECE_BYTES, SAME, Entry, Head, Want, encode_head, frame
from p2pfs.shares.verbs import MAX_VISITS, Opened

MAX_LISTED_ROWS = 32_768
"""Bounds the work for one request, whose response is tiny if the client has the pages."""
MEAN_PAGE_ROWS = 64


def respond(request: Request, node: CallerNode, secret: str, opened: Opened) -> Response:
    """`opened` is what the URL names. A batch's paths are below the link. Raises UsageError, TooBig and NotFound."""
    try:
        body = gather_document(request.environ, request.environ["wsgi.input"].read, share_transfer.MAX_BATCH_BYTES + 1)
    except (OSError, ValueError) as error:
        raise errors.Interrupted(f"the body ended early: {error}") from None
    batch = share_transfer.parse_batch(body)
    memory_admission.keep_batch(request.environ, len(body))
    pieces: Iterator[PieceFactory | RangeBody]
    if batch.files:
        pieces = block_loader.batched(node, (_file(node, *it) for it in _opened(node, secret, batch.files)))
    elif batch.folders:
        for want in batch.folders:  # an error in a piece would count as the server's
            decode_cursor(want.after)
        pieces = _Listings(node).pieces(_opened(node, secret, batch.folders))
    else:
        node.confirm_caller()  # the body may have taken long
        if opened.size is None or (batch.chunks or batch.ranges)[-1][1] > opened.size:
            raise share_links.no_such_file()
        read = reader(node, opened)
        pieces = _chunks(read, batch.chunks, opened.size) if batch.chunks else _ranges(read, batch.ranges)
    content = CompositeBody(pieces, is_chunked=request.environ["SERVER_PROTOCOL"] == "HTTP/1.1")
    return Response(content, content_type=share_transfer.CONTENT_TYPE, direct_passthrough=True)


def _opened(node: CallerNode, secret: str, wants: Sequence[Want]) -> Iterator[tuple[Want, Opened]]:
    for group in batched(wants, MAX_VISITS):
        found = open_paths(node, secret, [it.path for it in group])
        block_loader.prefetch(node, (it.cid for it in found if it.cid))
        yield from zip(group, found, strict=True)


def _file(node: CallerNode, want: Want, file: Opened) -> PieceFactory | SmallBlock:
    """A head, and then the only piece. A larger file has only its head."""
    if file.cid is None or file.size is None:
        return partial(encode_head, Head("", status=MISSING))
    head = head_of(node, file)

    def answer(data: bytes) -> bytes:
        if len(data) > PIECE_BYTES:
            return encode_head(head._replace(size=len(data)))
        if want.have and (tag := share_transfer.content_tag(data))[: share_transfer.ASKED_TAG_CHARS] in want.have:
            return encode_head(head._replace(size=len(data), status=SAME, tag=tag))
        digest = compute(len(data), share_transfer.digest, 0, data)
        return encode_head(head._replace(size=len(data))) + digest + data

    if not (size := file.size):
        return partial(answer, b"")
    if size > PIECE_BYTES:
        return partial(encode_head, head)
    load, is_plain = partial(block_loader.load, node), not (file.object and row_of(node, file, "").encryption)
    # With a stored mode or time, a small file is in its branch or in the one leaf below it.
    span = next(dag.spans(load, file.cid, 0, size), None) if is_plain else None
    if span is not None and span.length == size and not span.cid.is_identity:
        if block_loader.is_small(span.cid, size):
            return SmallBlock(span.cid, size, answer)
        if span.cid.codec == DAG_PB:
            return lambda: answer(bytes(dag.span_payload(span, load(span.cid))))
    return lambda: answer(b"".join(reader(node, file)(0, size)))


class _Listings:
    """The pages of the folders of one request."""

    def __init__(self, node: CallerNode) -> None:
        self._node = node
        self._rows = 0
        self._next = ""
        self._sent = b""
        """The digest of the current piece."""

    def pieces(self, folders: Iterable[tuple[Want, Opened]]) -> Iterator[PieceFactory]:
        """Yield all pages of each folder. Each piece must be sent before the next is taken."""
        for want, folder in folders:
            if folder.size is not None or not (folder.cid or folder.prefix):
                yield partial(encode_head, Head("", status=MISSING))
                continue
            while True:
                if self._rows >= MAX_LISTED_ROWS:
                    yield partial(encode_head, Head("", status=LATER))
                    return
                self._sent = b""
                yield partial(self._pages, want, folder)
                green.sleep(0)  # cached directories need no request, at which others would get their turn
                if not self._next:
                    break
                self._node.confirm_caller()
                want = want._replace(after=self._next)

    def _pages(self, want: Want, folder: Opened) -> bytes:
        """Pages begin at names that a hash picks, so that a new entry changes one page, and not all after it."""
        entries, cursor = list_page(self._node, folder, want.after)
        self._rows += len(entries)
        cuts = [(number, _cursor_of(it)) for number, it in enumerate(entries) if number and _begins_page(it)]
        if not cursor or not cuts:  # otherwise the rest is listed again, with its whole page
            cuts.append((len(entries), cursor))
        head, have, pages = head_of(self._node, folder), set(want.have), []
        for (start, _), (stop, self._next) in itertools.pairwise([(0, ""), *cuts]):
            page = head._replace(entries=tuple(entries[start:stop]), next=self._next)
            tag = share_transfer.page_tag(page)
            page = Head("", version=head.version, status=SAME) if tag in have else page
            pages.append(encode_head(page._replace(tag=tag)))
        digest = share_transfer.digest(0, data := b"".join(pages))
        if self._sent not in (b"", digest):  # it is made again for a slow client, which has a part of it
            raise errors.Unready("a shared folder changed while it was listed")
        self._sent = digest
        return data


def _begins_page(entry: Entry) -> bool:
    return zlib.crc32(entry.path.encode("utf-8", "surrogateescape")) % MEAN_PAGE_ROWS == 0


def _cursor_of(entry: Entry) -> str:
    return encode_cursor("", entry.path.removesuffix("/") if entry.type == "folder" else entry.path)


def _chunks(read: Read, ranges: Sequence[delta.Range], size: int) -> Iterator[PieceFactory]:
    """A frame of signatures for each piece of each range. The node's CHUNKS could not describe an encrypted object."""
    def sign(signer: delta.Signer, offset: int, length: int, stop: int) -> bytes:
        return frame(compute(length, signer.add, b"".join(read(offset, length)), offset + length == stop))

    for start, stop in ranges:
        signer = delta.Signer(delta.chunk_bytes_for(size))
        for span in share_transfer.spans(start, stop):
            yield cache(partial(sign, signer, *span, stop))  # a signer takes each piece once


def _ranges(read: Read, ranges: Sequence[delta.Range]) -> Iterator[PieceFactory]:
    """A compressed frame for each piece of the file that the ranges touch. It is read once, however many it has."""
    def gather(parts: list[delta.Range]) -> bytes:
        first = parts[0][0]
        data = memoryview(b"".join(read(first, parts[-1][1] - first)))
        wanted = b"".join(data[start - first : stop - first] for start, stop in parts)
        return compute(len(wanted), lambda: frame(zstd_frames.compress(wanted)))

    return (partial(gather, it) for it in delta.grouped(ranges, PIECE_BYTES))
