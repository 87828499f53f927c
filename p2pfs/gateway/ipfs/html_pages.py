"""Renders a directory listing, and a dag-json or dag-cbor document, as HTML pages."""

import base64
import hashlib
import json
from functools import partial
from html import escape
from itertools import chain, islice
from typing import Any
from urllib.parse import quote

from p2pfs import errors
from p2pfs.formats.ipld import dag, dag_cbor_json
from p2pfs.formats.ipld.branch import BlockLoader, fetch
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import matches
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.file_names import display_name, escaped
from p2pfs.gateway.common.html_template import STYLE, page
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.ipfs.headers import ContentPath
from p2pfs.pins.verbs import Entry
from p2pfs.units import format_size

ROWS_PER_PAGE = 1000
"""The number of entries per page."""
MAX_SORTED_ENTRIES = 20_000
"""A directory with more entries is listed in stored order, which for a large (HAMT) directory is hash order."""
VERSION = hashlib.sha256(f"1{STYLE}".encode()).hexdigest()[:8]
"""Part of the ETag, so that the ETag changes with the page's design."""
MAX_LOAD_FAILURES = 3
"""After this many entries fail to load, no more are inspected, because each failure may take seconds."""
_ICONS = {"directory": "\U0001f4c1", "file": "\U0001f4c4", "symlink": "\U0001f517"}

MAX_DOCUMENT_BYTES = 64 * 1024
"""A larger document is served as stored, and the browser downloads it."""


def page_number(text: str | None) -> int:
    """Parse the 1-based `page` parameter. Raises UsageError."""
    if text is None:
        return 1
    if not (text.isascii() and text.isdigit() and len(text) < 10 and int(text)):
        raise errors.UsageError(f"page={text[:40]!r} is invalid; pages start at 1")
    return int(text)


def listing_etag(cid: CID, number: int) -> str:
    """Return the ETag of one page of a listing."""
    return f"DirIndex-{VERSION}.{number}_CID-{cid}"


def render_listing(node: NodeClient, cid: CID, address: ContentPath, number: int) -> bytes:
    """Render one page of a directory listing. Raises NotFound for a page past the end."""
    rows, is_last = _rows(node, cid, number)
    if not rows and number > 1:
        raise errors.NotFound(f"the folder has no page {number}")
    base_url = address.path
    title = "/".join((address.base, *address.names))
    parts = [f"<h1>Index of {_breadcrumbs(address)}</h1>\n", _summary(rows, number, is_last), "<table>\n"]
    if address.names:
        parts.append(f'<tr><td data-icon="\u2b11"><a href="{base_url}/..">..</a></td><td></td><td></td></tr>\n')
    parts += [_row(base_url, entry) for entry in rows]
    parts.append("</table>\n")
    return page(f"Index of {display_name(title)}", "".join(parts))


def _rows(node: NodeClient, cid: CID, number: int) -> tuple[list[Entry], bool]:
    """Return the entries of a page and whether it is the last page. Only these entries are inspected."""
    load = partial(block_loader.load, node)
    entries = dag.entries(load, cid)
    head = list(islice(entries, MAX_SORTED_ENTRIES + 1))
    if len(head) <= MAX_SORTED_ENTRIES:
        head.sort(key=lambda entry: (entry.name.lower(), entry.name))
    first = (number - 1) * ROWS_PER_PAGE
    window = list(islice(chain(head, entries), first, first + ROWS_PER_PAGE + 1))
    failures = 0
    rows = []
    for entry in window[:ROWS_PER_PAGE]:
        row = Entry(entry.name.decode("utf-8", "surrogateescape"), entry.cid, "", None)
        if failures < MAX_LOAD_FAILURES:
            try:
                row = _inspect(load, row, entry.tsize)
            except errors.P2pfsError:
                failures += 1  # the other entries are still usable
        rows.append(row)
    if number == 1 and len(window) <= ROWS_PER_PAGE:
        rows.sort(key=lambda row: row.type != "directory")
    return rows, len(window) <= ROWS_PER_PAGE


def _inspect(load: BlockLoader, row: Entry, tsize: int) -> Entry:
    """Fill in the entry's type and size. A leaf's size is taken from its link."""
    if row.cid.is_leaf:
        is_known = tsize or matches(row.cid.multihash, b"")  # some implementations omit Tsize
        return row._replace(type="file", size=tsize if is_known else None)
    block = fetch(load, row.cid)
    kind = dag.kind(row.cid, block)
    return row._replace(type=kind, size=dag.file_size(row.cid, block) if kind == "file" else None)


def _breadcrumbs(address: ContentPath) -> str:
    """Render the path as HTML, with a link for each segment."""
    namespace, _, root = address.base[1:].partition("/")
    link = address.base
    parts = [f'/{namespace}/<a href="{link}">{escape(display_name(root))}</a>']
    for name in address.names:
        link += f"/{escaped(name)}"
        parts.append(f'<a href="{link}">{escape(display_name(name))}</a>')
    return "/".join(parts)


def _summary(rows: list[Entry], number: int, is_last: bool) -> str:
    if number == 1 and is_last:
        size = sum(entry.size or 0 for entry in rows)
        text = f"{len(rows)} {'entry' if len(rows) == 1 else 'entries'}"
        text += f", {format_size(size)} in files" if size else ""
    else:
        text = f"page {number}"
        text += f' · <a href="?page={number - 1}">previous</a>' if number > 1 else ""
        text += "" if is_last else f' · <a href="?page={number + 1}">next</a>'
    return f'<p>{text} · all of it as <a href="?format=tar">tar</a> or <a href="?format=car">car</a></p>\n'


def _row(base_url: str, entry: Entry) -> str:
    name, cid = entry.name, str(entry.cid)
    link = f"{base_url}/{escaped(name)}" + "/" * (entry.type == "directory")
    # Encode non-ASCII names twice, as Kubo does. Its tests expect that, and `file_names.decode_filename` decodes it.
    filename = escaped(name) if name.isascii() else quote(escaped(name), safe="")
    size = "" if entry.size is None or entry.type != "file" else format_size(entry.size)
    return (
        f'<tr><td data-icon="{_ICONS.get(entry.type, "")}"><a href="{link}">{escape(display_name(name))}</a></td>'
        f'<td class="size">{size}</td><td class="cid"><a class="ipfs-hash" translate="no" '
        f'href="/ipfs/{cid}?filename={filename}">{cid[:7]}\u2026{cid[-7:]}</a></td></tr>\n'
    )


def document_etag(cid: CID) -> str:
    """Return the ETag of a document's preview page."""
    return f"DagIndex-{VERSION}_CID-{cid}"


def render_document(cid: CID, block: bytes, address: ContentPath) -> bytes:
    """Render the preview page. Raises Malformed."""
    value, _ = dag_cbor_json.parse(cid, block)
    return page(str(cid), (
        f"<h1>{_breadcrumbs(address)}</h1>\n<p>{format_size(len(block))} · "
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
