"""Fuzz targets for downloads from share links."""

from __future__ import annotations

import io

from p2pfs.client.share import http_reader
from p2pfs.shares import share_transfer
from p2pfs.shares.share_transfer import Head


def parse_head(data: bytes) -> Head:
    """Parse a head. JSON gets its length and digest, which no mutation would find."""
    if data.startswith(b"{"):
        data = len(data).to_bytes(4) + share_transfer.digest(0, data) + data
    return share_transfer.read_head(io.BytesIO(data).read)


def check_head(head: Head) -> None:
    """An accepted head survives encoding."""
    assert parse_head(share_transfer.encode_head(head)) == head


def parse_url(data: bytes) -> http_reader.Url:
    """Parse a link from the command line."""
    return http_reader.parse_url(data.decode("utf-8", "surrogateescape"))


def check_url(url: http_reader.Url) -> None:
    """Nothing in a link can break out of a request's line or header."""
    assert all("!" <= it <= "~" for it in url.host + url.root)
