"""Browser login: a token, an access key or an identity provider gives a cookie, and POST /logout ends it."""

import contextlib
import hmac
import ipaddress
import logging
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.key_format import ACCESS_KEY
from p2pfs.access.principal import Principal
from p2pfs.access.verbs import LOGOUT, TOKEN, VERIFYTOKEN, ByToken, TokenRequest
from p2pfs.gateway.common.credentials import UnknownKey
from p2pfs.gateway.common.error_status import error_response
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.token_auth import PRINCIPAL, check_origin, cookie_name, is_embedded, session_token
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.oidc.provider import ProviderClient
from p2pfs.gateway.web.console_pages import LOGIN_OPTIONS, console_address, login_page
lazy from p2pfs.gateway.oidc.code_flow import CodeFlow

log = logging.getLogger(__name__)
MAX_FORM_BYTES = 4096
"""The size limit of the login form. A larger body gets a 413."""
KEY_SESSION_S = 12 * 3600
FLOW_S = 15 * 60
"""How long a person may take at the provider."""
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
}
WINDOW_S = 300
PER_CLIENT = 10
PER_KEY = 100
"""Higher, so that one client cannot lock the key's owner out."""
MAX_COUNTERS = 50_000


class _Bearer(NamedTuple):
    token: str
    expires: int


def login(ctx: RequestContext) -> Response:
    """Handle all below /login. A browser gets a failure as the login page with its cause."""
    request = ctx.request
    check_origin(request)
    request.max_content_length = request.max_form_memory_size = MAX_FORM_BYTES
    fields = request.form if request.method == "POST" else request.args
    destination, providers = console_address(fields.get("next", "")), LOGIN_OPTIONS.providers
    if is_embedded(request):
        raise errors.Forbidden("a page of another origin may link to the login, but not load it")
    try:
        match ctx.segments:
            case ["login"] if token := fields.get("token", "").strip():
                return _logged_in(ctx, _admit_token(ctx, token), destination)
            case ["login"] if request.method == "POST" and "access_key" in fields:
                bearer = _admit_key(ctx, fields["access_key"].strip(), fields.get("secret_key", "").strip())
                return _logged_in(ctx, bearer, destination)
            case ["login"]:
                return login_page(200, destination)
            case ["login", "oidc", name] if name in providers:
                return _begin_flow(request, providers[name], destination)
            case ["login", "oidc", name, "callback"] if name in providers:
                secret, _, address = request.cookies.get(_flow_cookie(request), "").partition(".")
                destination = console_address(address)
                response = _logged_in(ctx, _finish_flow(ctx, providers[name], secret), destination, is_cross_site=True)
                response.delete_cookie(_flow_cookie(request), secure=_is_secure(request))
                return response
    except errors.P2pfsError as error:
        response = error_response(error, request, 429 if isinstance(error, errors.Busy) else None)
        is_browser = "text/html" in request.headers.get("Accept", "")
        return login_page(response.status_code, destination, str(error)) if is_browser else response
    raise errors.NotFound(f"there is nothing at {request.path[:200]}")


def _admit_token(ctx: RequestContext, token: str) -> _Bearer:
    admitted = ctx.unguarded_node.transport.call(VERIFYTOKEN, ByToken(token, is_login=True))
    return _Bearer(admitted.cookie or token, admitted.expires)


def _admit_key(ctx: RequestContext, access_key: str, secret: str) -> _Bearer:
    if not LOGIN_OPTIONS.accepts_keys:
        raise errors.Forbidden("access keys cannot log in here: [gateway] key_login is off")
    with GUESSES.attempt(ctx.request.remote_addr or "", access_key):
        try:
            expected = ctx.credentials.signer(access_key).secret if ACCESS_KEY.fullmatch(access_key) else None
        except UnknownKey:
            expected = None
        if expected is None or not hmac.compare_digest(expected.encode(), secret.encode()):
            raise errors.IdentityRefused("the access key or its secret is wrong, or the key has expired")
    session = ctx.credentials.new_session(access_key, "console", KEY_SESSION_S, proven_secret=secret)
    return _Bearer(session.token, session.claims.expires)


def _begin_flow(request: Request, provider: ProviderClient, destination: str) -> Response:
    flow = CodeFlow(provider, _redirect_uri(request, provider), secrets.token_hex(32))
    response = Response(status=303, headers={**HEADERS, "Location": flow.authorization_url()})
    response.set_cookie(  # a Strict cookie would not come back with the provider's redirect
        _flow_cookie(request), f"{flow.secret}.{destination if len(destination) < 2048 else '/'}", max_age=FLOW_S,
        httponly=True, samesite="Lax", secure=_is_secure(request),
    )
    return response


def _finish_flow(ctx: RequestContext, provider: ProviderClient, secret: str) -> _Bearer:
    request, rules = ctx.request, LOGIN_OPTIONS.federation.rules
    if not secret:
        raise errors.IdentityRefused("the login took too long, or began at another address or browser; begin again")
    identity = CodeFlow(provider, _redirect_uri(request, provider), secret).finish(request.args, rules)
    request.environ[PRINCIPAL] = Principal(user=identity.user)
    rule = identity.first_rule(rules, "in [oidc] console_rules")
    log.info("a login", extra={"user": identity.user, "subject": identity.subject, "as": rule.role or rule.key})
    if rule.role:
        subject = f"{provider.settings.issuer} {identity.subject}"
        wanted = TokenRequest(rule.role, rule.lifetime_s, identity.user, subject)
        return _admit_token(ctx, ctx.unguarded_node.transport.call(TOKEN, wanted).token)
    try:
        session = ctx.credentials.new_session(
            rule.key, "console", rule.lifetime_s, identity.user, subject=identity.session_name
        )
    except UnknownKey as error:
        raise errors.Forbidden(f"[oidc] console_rules gives you the access key {rule.key}, but {error}") from None
    return _Bearer(session.token, session.claims.expires)


def _redirect_uri(request: Request, provider: ProviderClient) -> str:
    """Each provider has its own, so that one cannot pass its answer off as another's."""
    origin = LOGIN_OPTIONS.federation.console_url or request.host_url.rstrip("/")
    return f"{origin}/login/oidc/{provider.settings.name}/callback"


def _flow_cookie(request: Request) -> str:
    return f"{cookie_name(request)}-login"


def _is_secure(request: Request) -> bool:
    """Return whether the browser uses HTTPS, which a proxy may have terminated."""
    return request.scheme == "https" or LOGIN_OPTIONS.federation.console_url == f"https://{request.host}"


def _logged_in(ctx: RequestContext, bearer: _Bearer, destination: str, is_cross_site: bool = False) -> Response:
    """Set the cookie and lead to the console, which drops any credential from the URL."""
    request = ctx.request
    request.environ[PRINCIPAL] = ctx.credentials.bearer(bearer.token)
    response = Response("logged in\n", 303, {**HEADERS, "Location": destination}, content_type="text/plain")
    if is_cross_site or request.headers.get("Sec-Fetch-Site") == "cross-site":
        # After a cross-site link, as in an email, the SameSite cookie is not sent on a redirect, but is on a refresh.
        headers = {**HEADERS, "Refresh": f"0; url={destination}"}
        response = Response("logged in\n", 200, headers, content_type="text/plain")
    response.set_cookie(
        cookie_name(request), bearer.token, max_age=max(1, int(bearer.expires - time.time())), httponly=True,
        samesite="Strict", secure=_is_secure(request),
    )
    return response


def logout(ctx: RequestContext) -> Response:
    """End the login everywhere, or fail and keep the cookie. It takes a POST, so that a link logs nobody out."""
    request = ctx.request
    check_origin(request)
    if ctx.segments != ["logout"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method != "POST":
        return Response("use POST to log out\n", 405, {"Allow": "POST"}, content_type="text/plain")
    if cookie := session_token(request):
        with contextlib.suppress(errors.IdentityRefused):
            ctx.unguarded_node.transport.call(LOGOUT, ByToken(cookie))
    response = Response("logged out\n", 303, {**HEADERS, "Location": "/login"}, content_type="text/plain")
    response.delete_cookie(cookie_name(request), httponly=True, samesite="Strict", secure=_is_secure(request))
    return response


@dataclass(slots=True)
class _Allowance:
    left: int


class GuessLimit:
    """Bounds the wrong secrets from one client, and for one access key, in windows of WINDOW_S."""

    def __init__(self) -> None:
        self._allowances: TtlCache[_Allowance] = TtlCache(MAX_COUNTERS)

    @contextlib.contextmanager
    def attempt(self, address: str, access_key: str) -> Iterator[None]:
        """Count an attempt if the block raises IdentityRefused. Raises Busy if there were too many."""
        charged = [self._allowance(f"client {_network(address)}", PER_CLIENT)]
        charged.append(self._allowance(f"key {access_key[:128]}", PER_KEY))
        for it in charged:  # in advance, so that concurrent attempts count too
            it.left -= 1
        try:
            yield
        except errors.IdentityRefused:
            charged.clear()
            raise
        finally:
            for it in charged:
                it.left += 1

    def _allowance(self, name: str, limit: int) -> _Allowance:
        if (allowance := self._allowances.get(name)) is None:
            self._allowances.put(name, allowance := _Allowance(limit), ttl_s=WINDOW_S)
        if allowance.left <= 0:
            raise errors.Busy(f"too many wrong secrets; wait {WINDOW_S // 60} minutes, or log in with a token")
        return allowance


def _network(address: str) -> str:
    """One IPv6 client has a whole /64."""
    try:
        ip = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(ip.ipv4_mapped or ip.packed[:8].hex())


GUESSES = GuessLimit()
