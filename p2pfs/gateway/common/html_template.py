"""The HTML template and style of generated pages: listings, share links and errors."""

import base64
import hashlib
from html import escape

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.gateway.common.error_status import error_response

STYLE = """
:root{color-scheme:light dark;--line:#8883;--soft:#888;--link:#0b66c3}
@media(prefers-color-scheme:dark){:root{--link:#6cb2ff}}
body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:0 auto;padding:1.5rem 1rem}
h1{font-size:1.1rem;font-weight:600;overflow-wrap:anywhere;margin:0 0 .5rem}
a{color:var(--link);text-decoration:none;unicode-bidi:isolate}a:hover{text-decoration:underline}
p{color:var(--soft);margin:.5rem 0 1rem}
table{width:100%;border-collapse:collapse}
td{padding:.35rem .5rem;border-top:1px solid var(--line);vertical-align:top}
td:first-child{overflow-wrap:anywhere}td:first-child::before{content:attr(data-icon);margin-right:.5rem}
td.size{text-align:right;white-space:nowrap}
td.cid{font:.8rem/1.9 ui-monospace,monospace;white-space:nowrap;text-align:right}
code{overflow-wrap:anywhere}ul{list-style:none;margin:0;padding-left:1.5rem}
@media(max-width:40rem){td.cid{display:none}}
"""
HTML = "text/html; charset=utf-8"
MAX_ACCEPT_CHARS = 4096
"""Only this many characters of the Accept header are parsed. Browsers send about 150."""


def csp(style: str) -> str:
    """Return the Content-Security-Policy of a generated page. Nothing runs or loads, whatever a file name contains."""
    digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
    return f"default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'"


CSP = csp(STYLE)


def page(title: str, body: str, style: str = STYLE) -> bytes:
    """Render a complete HTML document. `title` is plain text and `body` is HTML."""
    return (
        f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{escape(title)}</title>\n'
        f'<meta name="viewport" content="width=device-width">\n<style>{style}</style>\n</head>\n<body>\n{body}</body>\n'
        "</html>\n"
    ).encode("utf-8", "replace")


def error_page(error: errors.P2pfsError, accept: str) -> Response:
    """Build an error response: an HTML page for browsers and a line of text for other clients."""
    response = error_response(error)
    if accepts_html(accept):
        title = response.status
        response.data = page(title, f"<h1>{escape(title)}</h1>\n<p>{escape(str(error))}</p>\n")
        response.content_type = HTML
        response.headers["Content-Security-Policy"] = CSP
    response.headers["Cache-Control"] = "no-store"
    return response


def accepts_html(accept: str) -> bool:
    """Return whether the client accepts HTML, which indicates a browser."""
    return "text/html" in accept[:MAX_ACCEPT_CHARS].lower()
