"""Browser login: /login exchanges a token from the URL or a form for a cookie, and POST /logout clears it."""

from __future__ import annotations

import time

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.gateway.common.authentication import cookie_name
from p2pfs.gateway.common.request_context import RequestContext

MAX_FORM_BYTES = 4096
"""The size limit of the login form. A larger body gets a 413."""
PAGE = """\
<!doctype html><html lang="en"><meta charset="utf-8"><title>p2pfs: log in</title>
<form method="post" action="/login"><p><label>Token: <input name="token" type="password" autofocus required></label>
<button>Log in</button><p><code>p2pfs-cli token --role=admin</code> on the node's machine prints one;
<code>p2pfs-cli web</code> prints a login link.</form></html>
"""
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
}


def login(ctx: RequestContext) -> Response:
    """Set the token as a cookie and redirect to the dashboard, dropping it from the URL. Raises IdentityRefused."""
    request = ctx.request
    if ctx.segments != ["login"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method == "POST":
        request.max_content_length = request.max_form_memory_size = MAX_FORM_BYTES
        token = request.form.get("token", "").strip()
    else:
        token = request.args.get("token", "")
    if not token:
        # Under the default no-referrer policy, the form would be posted without its origin.
        headers = {**HEADERS, "Referrer-Policy": "same-origin"}
        return Response(PAGE, 200, headers, content_type="text/html; charset=utf-8")
    token_info = ctx.node.admit(token)
    response = Response("logged in\n", 303, {**HEADERS, "Location": "/"}, content_type="text/plain")
    if request.headers.get("Sec-Fetch-Site") == "cross-site":
        # After a cross-site link, as in an email, the SameSite cookie is not sent on a redirect, but is on a refresh.
        response = Response("logged in\n", 200, {**HEADERS, "Refresh": "0; url=/"}, content_type="text/plain")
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
