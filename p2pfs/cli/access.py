"""Implements the membership and access commands: `forget`, `grant`, `invite`, `token` and `web`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.context import Call, plain

if TYPE_CHECKING:
    from p2pfs.client.reports import AccessToken

DAY_S = 24 * 3600.0
YEAR_S = 365 * DAY_S
ROTATE = (
    "It knows the cluster's secret and can come back with another identity: replace the secret now "
    "(see secret_file in `man node.ini`)."
)


def forget(call: Call) -> int:
    """Forget a dead member, or revoke an ID and list the members that do not know of it yet."""
    if not call.options["--revoke"]:
        forgotten = call.client.forget(call.options["NODE"])
        call.output.result(plain(forgotten), f"{forgotten.name} {forgotten.id[:12]} is forgotten")
        return 0
    revoked = call.client.revoke(call.options["NODE"])
    lines = [f"{revoked.name or 'identity'} {revoked.id} is revoked: no node serves it any more"]
    if revoked.untold:
        lines.append(f"not notified yet (they learn it from any node that knows): {', '.join(revoked.untold)}")
    # An unknown ID may still belong to a former member.
    lines.append(ROTATE if revoked.name else f"If it was a member: {ROTATE[0].lower()}{ROTATE[1:]}")
    call.output.result(plain(revoked), "\n".join(lines))
    return 0


def grant(call: Call) -> int:
    """Write a client's key and certificate to a directory, and print its identity and expiry."""
    seconds = call.duration("--expires")
    granted = call.client.grant(
        call.options["NAME"], call.options["--output"], role=call.options["--role"],
        expires_s=YEAR_S if seconds is None else seconds,
    )
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(granted.expires))
    call.output.result(
        plain(granted),
        f"{granted.path}: {granted.name} may {granted.role} until {until}; id {granted.id}",
    )
    call.output.remark(
        f"use it with --node=HOST:PORT --tls-dir={granted.path}; p2pfs-cli forget --revoke {granted.id} revokes it"
    )
    return 0


def invite(call: Call) -> int:
    """Print a join token alone on standard output, and how to use it on standard error."""
    from p2pfs import units
    from p2pfs.config import is_loopback

    lasts_s = call.duration("--expires")
    once = call.options["--once"]
    invited = call.client.invite(**({} if lasts_s is None else {"lasts_s": lasts_s}), once=once)
    call.output.result(plain(invited), invited.token)
    left = units.format_duration(max(0.0, invited.expires - time.time()))
    whom = "one machine" if invited.once else "any machine that has it"
    call.output.remark(f"lets {whom} join for {left}; run there: p2pfs-node join TOKEN --listen=HOST:PORT")
    if is_loopback(invited.address):
        call.output.remark(f"only on this machine: the node is at {invited.address} ([node] listen, advertise)")
    return 0


def token(call: Call) -> int:
    """Print an HTTP token alone on standard output, and how to use it on standard error."""
    lasts_s = call.duration("--expires")
    made = call.client.token(role=call.options["--role"], expires_s=30 * DAY_S if lasts_s is None else lasts_s)
    call.output.result(plain(made), made.token)
    call.output.remark(f"for the header `Authorization: Bearer TOKEN`; {_what_it_is(made)}")
    if made.url:
        call.output.remark(f"this node serves HTTP at {made.url}")
    else:
        call.output.remark(f"this node has no HTTP gateway: {made.why_closed}; other nodes accept the token")
    return 0


def web(call: Call) -> int:
    """Print a link that opens the dashboard and logs the browser in."""
    from p2pfs.config import is_loopback

    lasts_s = call.duration("--expires")
    made = _most(call, DAY_S if lasts_s is None else lasts_s)
    if not made.url:
        raise errors.Unready(f"the node has no HTTP gateway: {made.why_closed or 'no reason given'}")
    link = f"{made.url}login?token={made.token}"
    call.output.result({**plain(made), "link": link}, link)
    call.output.remark(f"open it in a browser, and keep it secret; {_what_it_is(made)}")
    if is_loopback(made.url.rstrip("/").partition("://")[2]):
        call.output.remark("only browsers on the node's machine can reach it ([gateway] listen)")
    return 0


def _most(call: Call, lasts_s: float) -> AccessToken:
    """Return a token with the requested role, or by default the highest role that the caller can get."""
    asked = call.options["--role"]
    if asked is not None:
        return call.client.token(role=asked, expires_s=lasts_s)
    for role in ("admin", "store"):
        try:
            return call.client.token(role=role, expires_s=lasts_s)
        except errors.Forbidden:
            continue
    return call.client.token(role="read", expires_s=lasts_s)


def _what_it_is(made: AccessToken) -> str:
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(made.expires))
    return f"role {made.role}, until {until}; p2pfs-cli forget --revoke {made.id} revokes it"
