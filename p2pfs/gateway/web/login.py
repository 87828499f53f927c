"""GET /login?token=TOKEN, a form for people who have the token alone, and POST /logout: cookies for browsers."""

from __future__ import annotations

import time

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.gateway.common.authentication import cookie_name
from p2pfs.gateway.common.request_context import RequestContext

MAX_FORM_BYTES = 4096
"""Of a login; a larger one gets 413."""
PAGE = """\
<!doctype html><html lang="en"><meta charset="utf-8"><title>p2pfs: log in</title>
<form method="post" action="/login"><p><label>Token: <input name="token" type="password" autofocus required></label>
<button>Log in</button><p><code>p2pfs-cli token --role=admin</code> on the node's machine prints one;
<code>p2pfs-cli web</code> a link that needs no typing.</form></html>
"""
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
}


def login(visit: RequestContext) -> Response:
    """A cookie for a token, and on to the dashboard, whose address has no token in it. Raises IdentityRefused."""
    request = visit.request
    if visit.words != ["login"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method == "POST":
        request.max_content_length = request.max_form_memory_size = MAX_FORM_BYTES
        token = request.form.get("token", "").strip()
    else:
        token = request.args.get("token", "")
    if not token:
        # By no-referrer, which other pages have, a form would name no origin.
        headers = {**HEADERS, "Referrer-Policy": "same-origin"}
        return Response(PAGE, 200, headers, content_type="text/html; charset=utf-8")
    admitted = visit.node.admit(token)
    response = Response("logged in\n", 303, {**HEADERS, "Location": "/"}, content_type="text/plain")
    if request.headers.get("Sec-Fetch-Site") == "cross-site":
        # From a link in a mail: after a redirect the cookie would not be sent yet, after a page of ours it is.
        response = Response("logged in\n", 200, {**HEADERS, "Refresh": "0; url=/"}, content_type="text/plain")
    response.set_cookie(
        cookie_name(request), token, max_age=max(1, int(admitted.expires - time.time())), httponly=True,
        samesite="Strict", secure=request.scheme == "https",
    )
    return response


def logout(visit: RequestContext) -> Response:
    """The browser forgets its token; the token stays good where else it is. POST only: links log nobody out."""
    request = visit.request
    if visit.words != ["logout"]:
        raise errors.NotFound(f"there is nothing at {request.path}")
    if request.method != "POST":
        return Response("POST logs out\n", 405, {"Allow": "POST"}, content_type="text/plain")
    response = Response("logged out\n", 303, {**HEADERS, "Location": "/login"}, content_type="text/plain")
    response.delete_cookie(cookie_name(request), httponly=True, samesite="Strict", secure=request.scheme == "https")
    return response
