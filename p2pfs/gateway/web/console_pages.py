"""Serves the console: its page or the login form, and its static files."""

import functools
import gzip
import hashlib
import html
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.principal import Principal
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.oidc.federation import Federation
from p2pfs.gateway.oidc.provider import ProviderClient
from p2pfs.protocol.rights import Right

FOLDER = Path(__file__).parent / "pages"
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
CSP = "; ".join((
    "default-src 'self'", "object-src 'none'", "base-uri 'none'", "form-action 'self'", "frame-ancestors 'none'",
    # File names are untrusted text. With Trusted Types, the browser refuses to parse any string as HTML.
    "require-trusted-types-for 'script'", "trusted-types 'none'",
))
MIN_GZIP_BYTES = 1024
"""Smaller bodies gain nothing from gzip."""

PAGES = ("overview", "files", "shares", "buckets", "keys", "cluster")
"""The first path segments at which the console is served, besides /. pages/router.js has the same."""
_HTML = CONTENT_TYPES[".html"]


class Asset(NamedTuple):
    """A static file, in plain and in compressed form."""

    body: bytes
    gzipped: bytes
    etag: str
    content_type: str


def make_asset(body: bytes, content_type: str) -> Asset:
    """Compress a body and compute its ETag."""
    return Asset(body, gzip.compress(body, 9, mtime=0), hashlib.sha256(body).hexdigest()[:20], content_type)


@functools.cache
def files() -> dict[str, Asset]:
    """Return all static files by their paths below /pages/. They are read once."""
    paths = [path for path in FOLDER.rglob("*") if path.suffix in CONTENT_TYPES]
    return {
        path.relative_to(FOLDER).as_posix(): make_asset(path.read_bytes(), CONTENT_TYPES[path.suffix]) for path in paths
    }


def handle(ctx: RequestContext) -> Response:
    """Handle GET /pages/NAME. These files hold no secrets, so no token is needed."""
    asset = files().get("/".join(ctx.segments[1:]))
    if asset is None or asset.content_type == _HTML:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    return send(ctx.request, asset)


def send(request: Request, asset: Asset) -> Response:
    """Build the response for an asset, honoring Accept-Encoding and conditional headers."""
    use_gzip = len(asset.body) >= MIN_GZIP_BYTES and "gzip" in request.headers.get("Accept-Encoding", "")
    response = Response(asset.gzipped if use_gzip else asset.body, content_type=asset.content_type)
    response.headers.update({
        "Cache-Control": "no-cache", "Content-Security-Policy": CSP, "Vary": "Accept-Encoding, Cookie",
    })
    if use_gzip:
        response.headers["Content-Encoding"] = "gzip"
    response.set_etag(asset.etag + ("-gzip" if use_gzip else ""))
    response.make_conditional(request)
    return response


@dataclass
class LoginOptions:
    """The ways to log in besides a token."""

    accepts_keys: bool = False
    federation: Federation = field(default_factory=Federation)

    @property
    def providers(self) -> dict[str, ProviderClient]:
        """The providers at which the console is a client."""
        return {name: it for name, it in self.federation.providers.items() if it.settings.client_id}


LOGIN_OPTIONS = LoginOptions()


def home(ctx: RequestContext) -> Response:
    """Serve the console, or the login form, at the address of any page. As the catch-all route, give others a 404."""
    request = ctx.request
    if ctx.segments != [""] and ctx.segments[0] not in PAGES:
        raise errors.NotFound(f"there is nothing at {request.path[:200]}")
    address = console_address(f"{request.path}?{request.query_string.decode('latin-1')}".removesuffix("?"))
    try:
        principal = ctx.principal
    except (errors.Unreachable, errors.DeadlinePassed, errors.TooFewNodes) as error:  # a key needs the Raft majority
        return login_page(503, address, f"your login cannot be checked now, but a token may work: {error}")
    return send(request, _console(principal)) if principal.may(Right.READ) else login_page(401, address)


@functools.lru_cache(64)
def _console(principal: Principal) -> Asset:
    """Return the console's page with the caller's rights filled in, so that it offers only permitted actions."""
    may = [str(it.name).lower() for it in (Right.READ, Right.STORE, Right.ADMINISTER) if principal.may(it)]
    may += [] if principal.is_anonymous else ["login"]
    scope = "prefix" if principal.prefix else "buckets" if principal.is_limited else "cluster"
    scope = "names" if principal.limit else scope
    user, prefix = html.escape(principal.user or principal.access_key), html.escape(principal.prefix)
    page = _fill("index.html", may=" ".join(may), role=principal.role, scope=scope, user=user, prefix=prefix)
    return make_asset(page.encode(), _HTML)


def login_page(status: int, destination: str, error: str = "") -> Response:
    """Return the login form, which leads to the console's address `destination`."""
    origin, query = html.escape(LOGIN_OPTIONS.federation.console_url), urlencode({"next": destination})
    has_keys = LOGIN_OPTIONS.accepts_keys
    providers = "".join(
        f'<a class="button primary" href="{origin}/login/oidc/{name}?{query}">Log in with {name}</a>'
        for name in LOGIN_OPTIONS.providers
    )
    page = _fill(
        "entrance.html", next=html.escape(destination), error=html.escape(error), providers=providers,
        keys="" if has_keys else "hidden", key_focus="autofocus" if has_keys and not providers else "",
        key_button="" if providers else "primary",
        token="open" if "token" in error or not (has_keys or providers) else "",
    )
    # Under the default no-referrer policy, the form would be posted without its origin.
    headers = {"Cache-Control": "no-store", "Content-Security-Policy": CSP, "Referrer-Policy": "same-origin"}
    return Response(page, status, headers, content_type=_HTML)


def console_address(address: str) -> str:
    """Return `address` if it is a page of the console, and otherwise /, so that a login never leads elsewhere."""
    return address if re.fullmatch(rf"/({'|'.join(PAGES)})(/[\w.-]*)*(\?[!-~]*)?", address, re.ASCII) else "/"


def _fill(template: str, **markup: str) -> str:
    return re.sub(r"\{\{(\w+)\}\}", lambda match: markup[match[1]], files()[template].body.decode())
