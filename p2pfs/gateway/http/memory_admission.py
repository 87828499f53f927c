"""Bounds the memory of the requests that hold many rows or a large document: they take turns.

A request has at most one turn, from when its body has arrived until its response is sent or in the spool. While it has
one, it waits for no other, and for its client only a moment. Each kind has its own queue, so that a slow kind cannot
stall the others.
"""

from wsgiref.types import WSGIEnvironment

from p2pfs import errors, green

LISTINGS = 4
"""A page of 1,000 rows takes 2 MiB, and five times that with the longest keys and metadata."""
DOCUMENTS = 16
LARGE_DOCUMENTS = 2
"""A request takes up to 25 times its document's size, which is 20 MiB for the 10,000 parts of an upload."""
BATCHES = 64
"""A batch of a share link stays in memory while its client reads, with up to 17 times its size."""
FREE_BYTES, LARGE_BYTES = 2 * 1024, 128 * 1024
"""A document up to the first size needs no turn, and one over the second is large."""
WAIT_S = 30.0
"""Half of what most S3 clients wait for a response."""
_HELD, _KEPT = "p2pfs.turn", "p2pfs.batch"

_listings, _documents, _large_documents = map(green.Semaphore, (LISTINGS, DOCUMENTS, LARGE_DOCUMENTS))
_batches = green.Semaphore(BATCHES)


def take_for_listing(environ: WSGIEnvironment) -> None:
    """Wait until the request may read a page of rows. Raises Busy."""
    _take(environ, _listings)


def take_for_document(environ: WSGIEnvironment, size: int) -> None:
    """Wait until the request may parse a body of this size, and act on it. Raises Busy."""
    if size > FREE_BYTES:
        _take(environ, _large_documents if size > LARGE_BYTES else _documents)


def release(environ: WSGIEnvironment) -> None:
    """End the request's turn, if it has one."""
    if (turns := environ.pop(_HELD, None)) is not None:
        turns.release()


def keep_batch(environ: WSGIEnvironment, size: int) -> None:
    """Exchange the turn of a parsed body of this size for a place that lasts until `end`. Raises TooBig."""
    release(environ)
    if size > FREE_BYTES:
        if _batches.locked():  # slow clients may hold all places for long, and single requests need none
            raise errors.TooBig("too many large batches are in progress")
        _batches.acquire()
        environ[_KEPT] = _batches


def end(environ: WSGIEnvironment) -> None:
    """Return all that a finished request holds."""
    release(environ)
    if (places := environ.pop(_KEPT, None)) is not None:
        places.release()


def _take(environ: WSGIEnvironment, turns: green.Semaphore) -> None:
    if _HELD in environ:
        return
    if not turns.acquire(timeout=WAIT_S):
        raise errors.Busy("too many large requests are waiting for memory; try again")
    environ[_HELD] = turns
