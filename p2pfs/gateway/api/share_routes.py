"""The API's routes for share links. The node decides by the caller's token whose links it shows."""

from typing import NamedTuple

from p2pfs.client.api.shares import DEFAULT_EXPIRES_S, RevokedShare
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Route
from p2pfs.gateway.common.token_auth import token_of
from p2pfs.protocol.rights import Right
from p2pfs.shares.verbs import Share


class NewShare(NamedTuple):
    """What to share, and for how long."""

    ref: str
    """A pin, a path inside one, a folder of pin names, an object, a folder of a bucket, or a bucket."""
    expires_s: int = DEFAULT_EXPIRES_S
    """The lifetime in seconds, from a minute to a year; by default a week."""


def _create(call: ApiCall) -> Share:
    return _at_this_host(call, call.ctx.node.share(call.body.ref, expires_s=call.body.expires_s, token=_token(call)))


def _list(call: ApiCall) -> list[Share]:
    return [_at_this_host(call, share) for share in call.ctx.node.shares(token=_token(call))]


def _revoke(call: ApiCall) -> RevokedShare:
    revoked = call.ctx.node.revoke_share(call.path_arg, dry_run=call.is_dry_run, token=_token(call))
    return revoked._replace(share=_at_this_host(call, revoked.share))


def _token(call: ApiCall) -> str | None:
    """With None, the node acts with the gateway's own rights, which only an admin key without limits shares."""
    principal = call.ctx.principal
    return None if principal.access_key and not principal.is_limited else token_of(call.ctx.request) or ""


def _at_this_host(call: ApiCall, share: Share) -> Share:
    """By default, use the address at which the caller reached the gateway, which may be that of a proxy."""
    url = call.ctx.request.host_url.rstrip("/") + share.path
    return share if share.has_own_address or share.url.startswith(url) else share._replace(url=url)


ROUTES = (
    Route(
        "POST", "shares", Right.STORE, _create, "make a link that opens one file or folder without a login", Share,
        status=201, json_body=NewShare, admits_limited=True,
    ),
    Route(
        "GET", "shares", Right.STORE, _list, "the share links that work, newest first; `store` sees only its own",
        list[Share], admits_limited=True,
    ),
    Route(
        "DELETE", "shares/{id}", Right.STORE, _revoke, "revoke a share link; `store` may revoke only its own",
        RevokedShare, (DRY_RUN,), admits_limited=True,
    ),
)
