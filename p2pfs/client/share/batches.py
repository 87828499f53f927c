"""Asks the server of a share link for many things at once. After a failure, only the rest is asked for again."""

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence

from p2pfs import errors
from p2pfs.client.download.patch import Source
from p2pfs.client.share.http_reader import Read, Remote, raise_if_expired
from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.delta import Chunk, FileRanges
from p2pfs.shares import share_transfer
from p2pfs.shares.share_links import MAX_PATH_CHARS
from p2pfs.shares.share_transfer import LATER, MISSING, PIECE_BYTES, SAME, Batch, Head, Want

_MAX_SIGNATURE_BYTES = 128 << 10
"""The chunks of one piece take at most 84 kB."""


def want(path: str, have: Sequence[str]) -> Want:
    """Return a request that is within the server's limits."""
    tags = tuple(it[: share_transfer.ASKED_TAG_CHARS] for it in have[: share_transfer.MAX_KNOWN])
    return Want(path[: MAX_PATH_CHARS + 1], "", tags)


def files(remote: Remote, wants: Iterable[Want]) -> Iterator[tuple[Head, bytes | None]]:
    """Yield the head of each file, with its verified content if the server sends that."""
    pending, asked = deque(wants), deque[Want]()

    def parse(read: Read) -> Iterator[tuple[Head, bytes | None]]:
        while asked:
            head, data = share_transfer.read_head(read), None
            if not head.status and head.size is not None and head.size <= PIECE_BYTES:
                data = share_transfer.read_piece(read, 0, head.size)
            elif head.status not in ("", MISSING) and not (head.status == SAME and asked[0].have):
                raise errors.Corrupt("the response does not answer the request")
            asked.popleft()
            yield head, data

    with _unless_refused(remote):
        yield from remote.post("", lambda: Batch(files=_refill(asked, pending)), parse)
    yield from (_file_singly(remote, it.path) for it in (*asked, *pending))


def _file_singly(remote: Remote, path: str) -> tuple[Head, bytes | None]:
    heads: list[Head] = []
    try:
        data = b"".join(remote.pieces(path, stop=PIECE_BYTES, on_head=heads.append))
    except errors.NotFound as error:
        raise_if_expired(error)
        return Head("", status=MISSING), None
    return heads[0], data


@contextlib.contextmanager
def _unless_refused(remote: Remote) -> Iterator[None]:
    """Any batch may be the first that is refused: a proxy may limit their size, and the server their number."""
    try:
        yield
    except errors.Unsupported:
        if remote.has_batches:
            raise


def pages(remote: Remote, folders: Mapping[str, Sequence[Head]]) -> Iterator[tuple[str, Head | None]]:
    """Yield the pages of each folder, or None if it is gone. The pages given with a path need not be received."""
    paths, asked = deque(folders), deque[Want]()
    pending = deque(want(path, [it.tag for it in known]) for path, known in folders.items())

    def parse(read: Read) -> Iterator[tuple[str, Head | None]]:
        has_progressed, known = False, None
        while asked:
            path, page = paths[0], share_transfer.read_head(read)
            if page.status == LATER and has_progressed:
                return
            if page.status == SAME:
                known = known or {it.tag: it for it in folders[path]}
                page = known[page.tag]._replace(version=page.version) if page.tag in known else page
            if page.status not in ("", MISSING):
                raise errors.Corrupt("the response does not answer the request")
            has_progressed, asked[0] = True, asked[0]._replace(after=page.next)
            if page.status or not page.next:
                known = None
                asked.popleft()
                paths.popleft()
            yield path, None if page.status else page

    if remote.has_batches:
        with _unless_refused(remote):
            yield from remote.post("", lambda: Batch(folders=_refill(asked, pending)), parse)
    for path, rest in zip(paths, (*asked, *pending), strict=True):
        yield from _pages_singly(remote, path, rest.after)


def _pages_singly(remote: Remote, path: str, after: str) -> Iterator[tuple[str, Head | None]]:
    try:
        while True:
            yield path, (page := remote.head(path, after=after))
            if not (after := page.next):
                return
    except errors.NotFound as error:
        raise_if_expired(error)
        yield path, None


def _refill(asked: deque[Want], pending: deque[Want]) -> tuple[Want, ...]:
    """Return what is still unanswered, or else as many more as fit into a request."""
    room = 0 if asked else share_transfer.MAX_BATCH_BYTES * 3 // 4  # the rest is for a cursor
    while room and pending and len(asked) < share_transfer.MAX_WANTS:
        if (room := max(0, room - len(share_transfer.encode_record(pending[0])) - 1)) or not asked:
            asked.append(pending.popleft())
    return tuple(asked)


def source(remote: Remote) -> Source:
    """Return what `patch` needs. The REF of its ranges is a path below the link."""
    return Source(
        lambda files: [_describe(remote, it) for it in files],
        lambda files: (piece for it in files for piece in _read_ranges(remote, it)),
    )


def _describe(remote: Remote, file: FileRanges) -> list[Chunk]:
    ranges = list(file.ranges)

    def parse(read: Read) -> Iterator[bytes]:
        pieces = (span for start, stop in ranges for span in share_transfer.spans(start, stop))
        signatures = b"".join(share_transfer.read_frame(read, _MAX_SIGNATURE_BYTES) for _ in pieces)
        ranges.clear()
        yield signatures

    return delta.parse_chunks([file], b"".join(remote.post(file.ref, lambda: Batch(chunks=tuple(ranges)), parse)))[0]


def _read_ranges(remote: Remote, file: FileRanges) -> Iterator[bytes]:
    rest = deque(file.ranges)

    def parse(read: Read) -> Iterator[bytes]:
        while rest:
            count = len(data := zstd_frames.decompress(share_transfer.read_frame(read, zstd_frames.MAX_FRAME_BYTES)))
            while count and rest:
                start, stop = rest.popleft()
                if start + count < stop:
                    rest.appendleft((start + count, stop))
                count -= min(count, stop - start)
            yield data

    return remote.post(file.ref, lambda: Batch(ranges=tuple(rest)), parse)
