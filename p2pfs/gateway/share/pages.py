"""Renders the pages that visitors of a share link see. They have no scripts, and name nothing outside the link."""

import time
from collections.abc import Sequence
from html import escape
from typing import NamedTuple
from urllib.parse import urlencode

from p2pfs.gateway.common import html_template
from p2pfs.gateway.common.file_names import display_name, escaped
from p2pfs.units import format_size

STYLE = """
:root{color-scheme:light dark;--page:#f6f7f9;--card:#fff;--text:#1b1f24;--soft:#59636e;--line:#dde1e6;--link:#0b5fb8}
@media(prefers-color-scheme:dark){
:root{--page:#111418;--card:#1a1e24;--text:#e6e9ed;--soft:#9aa4af;--line:#2e343c;--link:#79b8ff}}
body{font:16px/1.5 system-ui,sans-serif;max-width:52rem;margin:0 auto;padding:2rem 1rem;background:var(--page);
color:var(--text)}
header{display:flex;flex-wrap:wrap;gap:.75rem 1.5rem;align-items:center;justify-content:space-between;margin:0 0 1rem}
h1{font-size:1.35rem;font-weight:600;margin:0;overflow-wrap:anywhere}
p{color:var(--soft);margin:.25rem 0}
a{color:var(--link);text-decoration:none}a:hover{text-decoration:underline}
.button{display:inline-block;margin-right:.4rem;
padding:.6rem 1rem;border-radius:.5rem;background:var(--link);color:var(--card);font-weight:600}
ul{list-style:none;margin:0;padding:0;background:var(--card);border:1px solid var(--line);border-radius:.6rem}
li{display:flex;align-items:center}li+li{border-top:1px solid var(--line)}
li a{display:flex;align-items:center;gap:.7rem;padding:.75rem .9rem}
li a:first-child{flex:1;min-width:0;overflow-wrap:anywhere;color:var(--text)}
li span{color:var(--soft);font-size:.875rem;white-space:nowrap;font-variant-numeric:tabular-nums}
svg{flex:none;width:1.25rem;height:1.25rem;fill:none;stroke:var(--soft);stroke-width:1.6;stroke-linejoin:round}
li a:last-child svg{stroke:var(--link)}
nav{display:flex;gap:1.5rem;padding:1rem 0}
"""
CSP = f"{html_template.csp(STYLE)}; frame-ancestors 'none'"
_FOLDER = '<svg viewBox="0 0 20 20" aria-hidden="true"><path d="M2 4h6l2 2h8v10H2z"/></svg>'
_FILE = '<svg viewBox="0 0 20 20" aria-hidden="true"><path d="M4 2h8l4 4v12H4zM12 2v4h4"/></svg>'
_SAVE = '<svg viewBox="0 0 20 20" aria-hidden="true"><path d="M10 2v11M5.5 8.5 10 13l4.5-4.5M3 17h14"/></svg>'


class Item(NamedTuple):
    """One row of a listing."""

    name: str
    is_folder: bool
    size: int | None


class Total(NamedTuple):
    """What a folder holds at any depth."""

    files: int
    size: int
    omitted: int
    """The number of symbolic links, and of files whose key only a client has."""
    is_complete: bool


def listing(
    names: Sequence[str], expires: int, items: Sequence[Item], is_first: bool, after: str | None,
    total: Total | None = None,
) -> bytes:
    """Render a page of a folder. `names` leads from the shared folder to it, and `after` continues the listing."""
    crumbs = [f'<a href="{"../" * (len(names) - depth)}">{_text(name)}</a>' for depth, name in enumerate(names[:-1], 1)]
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires))
    rows = f"<ul>\n{''.join(map(_row, items))}</ul>\n" if items else "" if after else "<p>There are no files.</p>\n"
    links = '<a href="./">First page</a>' * (not is_first)
    links += f'<a rel="next" href="?{urlencode({"after": after})}">Next page</a>' if after else ""
    return html_template.page(display_name(names[-1]), (
        f"<header><div><h1>{' / '.join([*crumbs, _text(names[-1])])}</h1>\n"
        f"{_summary(total) if total else ''}<p>Shared until {until}</p></div>\n"
        '<p><a class="button" href="?zip">Download all (.zip)</a> or <a href="?archive">as .tar</a></p></header>\n'
        f"<main>\n{rows}"
        + (f'<nav aria-label="Pages">{links}</nav>\n' if links else "") + "</main>\n"
    ), STYLE)


def message(title: str, text: str) -> bytes:
    """Render a page that says why there is nothing to see."""
    return html_template.page(title, f"<main><h1>{escape(title)}</h1>\n<p>{escape(text)}</p></main>\n", STYLE)


def _summary(total: Total) -> str:
    text = f"{'At least ' * (not total.is_complete)}{total.files:,} file{'s' * (total.files != 1)}"
    omitted = f". Not listed and not in the zip: {total.omitted:,} (symbolic links, or files with a key of their own)"
    return f"<p>{text}, {format_size(total.size)}{omitted if total.omitted else ''}</p>\n"


def _row(item: Item) -> str:
    href = f"./{escaped(item.name)}" + "/" * item.is_folder
    size = "" if item.is_folder or item.size is None else format_size(item.size)
    return (
        f'<li><a href="{href}">{_FOLDER if item.is_folder else _FILE}{_text(item.name)}</a><span>{size}</span>'
        f'<a href="{href}?{"zip" if item.is_folder else "download"}" '
        f'aria-label="Download {escape(display_name(item.name))}">{_SAVE}</a></li>\n'
    )


def _text(name: str) -> str:
    return f"<bdi>{escape(display_name(name)) or '(no name)'}</bdi>"
