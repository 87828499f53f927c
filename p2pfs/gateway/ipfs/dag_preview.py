"""Renders a dag-json or dag-cbor document as an HTML page with clickable links."""

from __future__ import annotations

import base64
import json
from html import escape
from typing import Any

from p2pfs.core.ipld import dag_cbor_json
from p2pfs.core.ipld.cid import CID
from p2pfs.gateway.common.html_template import page, size_text
from p2pfs.gateway.ipfs import listing
from p2pfs.gateway.ipfs.content_path import ContentPath

MAX_BYTES = 64 * 1024
"""A larger document is served as stored, and the browser downloads it."""


def etag(cid: CID) -> str:
    """Return the ETag of a document's preview page."""
    return f"DagIndex-{listing.VERSION}_CID-{cid}"


def render(cid: CID, block: bytes, address: ContentPath) -> bytes:
    """Render the preview page. Raises Malformed."""
    value, _ = dag_cbor_json.parse(cid, block)
    return page(str(cid), (
        f"<h1>{listing.breadcrumbs(address)}</h1>\n<p>{size_text(len(block))} · "
        f'<a href="?download=true">as it is stored</a> · all below it as <a href="?format=car">car</a></p>\n'
        f"<code>{_to_html(value)}</code>\n"
    ))


def _to_html(value: Any) -> str:
    """Render a value as dag-json in HTML. Nesting uses nested lists, because indenting with spaces would add up."""
    if isinstance(value, CID):
        return f'{{"/": "<a href="/ipfs/{value}">{value}</a>"}}'
    if isinstance(value, bytes):
        return f'{{"/": {{"bytes": "{base64.b64encode(value).decode().rstrip("=")}"}}}}'
    if not value or not isinstance(value, (dict, list)):
        return escape(json.dumps(value, ensure_ascii=False, default=str), quote=False)
    is_map = isinstance(value, dict)
    rows = []
    for row in value:
        name = f"{escape(json.dumps(str(row), ensure_ascii=False), quote=False)}: " if is_map else ""
        rows.append(f"<li>{name}{_to_html(value[row] if is_map else row)}")
    begin, end = "{}" if is_map else "[]"
    return f"{begin}<ul>{','.join(rows)}</ul>{end}"
