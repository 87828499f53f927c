"""Browser login: /login exchanges a token from the URL or a form for a cookie, and POST /logout clears it."""

from __future__ import annotations

import time

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.session_cookie import cookie_name, is_embedded
from p2pfs.gateway.web.assets import console_address, login_page

MAX_FORM_BYTES = 4096
"""The size limit of the login form. A larger body gets a 413."""
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
}


def login(ctx: RequestContext) -> Response:
    """Set the token as a cookie and redirect to the console, dropping it from the URL. Raises IdentityRefused."""
    request = ctx.request
    if ctx.segments != ["login"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method == "POST":
        request.max_content_length = request.max_form_memory_size = MAX_FORM_BYTES
    fields = request.form if request.method == "POST" else request.args
    token, destination = fields.get("token", "").strip(), console_address(fields.get("next", ""))
    if not token:
        return login_page(200, destination)
    if is_embedded(request):
        raise errors.Forbidden("a page of another origin may link to the login, but not load it")
    try:
        token_info = ctx.node.admit(token)
    except errors.IdentityRefused as error:
        if "text/html" not in request.headers.get("Accept", ""):
            raise
        return login_page(401, destination, str(error))
    response = Response("logged in\n", 303, {**HEADERS, "Location": destination}, content_type="text/plain")
    if request.headers.get("Sec-Fetch-Site") == "cross-site":
        # After a cross-site link, as in an email, the SameSite cookie is not sent on a redirect, but is on a refresh.
        headers = {**HEADERS, "Refresh": f"0; url={destination}"}
        response = Response("logged in\n", 200, headers, content_type="text/plain")
    response.set_cookie(
        cookie_name(request), token, max_age=max(1, int(token_info.expires - time.time())), httponly=True,
        samesite="Strict", secure=request.scheme == "https",
    )
    return response


def logout(ctx: RequestContext) -> Response:
    """Clear the cookie without revoking the token. Only POST is accepted, so that a link cannot log anyone out."""
    request = ctx.request
    if ctx.segments != ["logout"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method != "POST":
        return Response("use POST to log out\n", 405, {"Allow": "POST"}, content_type="text/plain")
    response = Response("logged out\n", 303, {**HEADERS, "Location": "/login"}, content_type="text/plain")
    response.delete_cookie(cookie_name(request), httponly=True, samesite="Strict", secure=request.scheme == "https")
    return response
