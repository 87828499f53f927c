"""Fuzz targets for downloads from share links."""

import io

from p2pfs.client.share import http_reader
from p2pfs.formats.delta import WINDOW_BYTES
from p2pfs.shares import share_transfer
from p2pfs.shares.share_transfer import Batch, Head


def parse_head(data: bytes) -> Head:
    """Parse a head. JSON gets its length and digest, which no mutation would find."""
    if data.startswith(b"{"):
        data = share_transfer.frame(data)
    return share_transfer.read_head(io.BytesIO(data).read)


def check_head(head: Head) -> None:
    """An accepted head survives encoding."""
    assert parse_head(share_transfer.encode_head(head)) == head


def parse_batch(data: bytes) -> Batch:
    """Parse the body of a visitor's POST."""
    return share_transfer.parse_batch(data)


def check_batch(batch: Batch) -> None:
    """An accepted batch survives encoding, and its ranges are within a window."""
    assert parse_batch(share_transfer.encode_record(batch)) == batch
    assert sum(stop - start for start, stop in batch.chunks + batch.ranges) <= WINDOW_BYTES


def parse_url(data: bytes) -> http_reader.Url:
    """Parse a link from the command line."""
    return http_reader.parse_url(data.decode("utf-8", "surrogateescape"))


def check_url(url: http_reader.Url) -> None:
    """Nothing in a link can break out of a request's line or header."""
    assert all("!" <= it <= "~" for it in url.host + url.root)
