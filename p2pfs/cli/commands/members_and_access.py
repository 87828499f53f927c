"""Implements the membership and access commands: `forget`, `invite`, `token`, `web` and `https`."""

import contextlib
import time
from typing import Any

from p2pfs import errors
from p2pfs.access import https_trust
from p2pfs.cli.commands import forget_warnings
from p2pfs.cli.invocation import Invocation, format_seconds, jsonable, utc_minute
from p2pfs.formats.crypt import is_link
from p2pfs.protocol.limits import LIMITED, Limit
lazy from p2pfs.access.verbs import AccessToken
lazy from p2pfs.cli.commands import grant
lazy from p2pfs.cluster.swim.revocation import ID
lazy from p2pfs.config import is_loopback
lazy from p2pfs.setup import config_file

DAY_S = 24 * 3600.0
ROTATE_SECRET_HINT = (
    "It knows the cluster's secret and can come back with another identity: replace the secret now "
    "(see secret_file in `man node.ini`)."
)


def forget(call: Invocation) -> int:
    """Forget a dead member, or revoke an ID and list the members that do not know of it yet."""
    if call.options["--revoke"] and _is_name_of_client(call, call.options["NODE"]):
        return grant.revoke(call, [call.options["NODE"]])
    if call.options["--dry-run"]:
        return forget_warnings.dry_run(call, call.client.forget_impact(call.options["NODE"]))
    impact = forget_warnings.warn(call, lambda: call.client.forget_impact(call.options["NODE"]))
    if not call.options["--revoke"]:
        forgotten = call.client.forget(call.options["NODE"])
        call.output.result(jsonable(forgotten) | impact, f"{forgotten.name} {forgotten.id[:12]} is forgotten")
        return 0
    revoked = call.client.revoke(call.options["NODE"])
    lines = [f"{revoked.name or 'identity'} {revoked.id} is revoked"]
    if revoked.untold:
        lines.append(
            f"not notified yet: {', '.join(revoked.untold)}. They refuse a token already, but accept a certificate "
            "until they reach a node that knows"
        )
    else:
        lines[0] += ": no node serves it any more"
    # An unknown ID may still belong to a former member.
    lines.append(
        ROTATE_SECRET_HINT
        if revoked.name
        else f"If it was a member: {ROTATE_SECRET_HINT[0].lower()}{ROTATE_SECRET_HINT[1:]}"
    )
    call.output.result(jsonable(revoked) | impact, "\n".join(lines))
    return 0


def _is_name_of_client(call: Invocation, name: str) -> bool:
    """A member or an ID comes first, and its revocation must not wait for the list of certificates."""
    if is_link(name) or ID.fullmatch(name) or any(peer.name == name for peer in call.client.peers()):
        return False
    try:
        return any(known.name == name for known in call.client.grants())
    except errors.UnknownVerb:  # a node of 0.10.0 knows no client's name
        return False


def _rights(call: Invocation) -> dict[str, Any]:
    options = call.options
    return {"role": options["--role"] or LIMITED, "read": options["--read"], "write": options["--write"]}


def invite(call: Invocation) -> int:
    """Print a join token alone on standard output, and how to use it on standard error."""
    lifetime_s = call.duration("--expires")
    once = call.options["--once"]
    invited = call.client.invite(**({} if lifetime_s is None else {"lasts_s": lifetime_s}), once=once)
    call.output.result(jsonable(invited), invited.token)
    remaining = format_seconds(invited.expires - time.time())
    audience = "one machine" if invited.once else "any machine that has it"
    call.output.remark(f"lets {audience} join for {remaining}; run `p2pfs-node join` there, and paste it")
    if is_loopback(invited.address):
        call.output.remark(f"only on this machine: the node is at {invited.address} ([node] listen, advertise)")
    return 0


def token(call: Invocation) -> int:
    """Print an HTTP token alone on standard output, and how to use it on standard error."""
    lifetime_s = call.duration("--expires")
    issued = call.client.token(expires_s=30 * DAY_S if lifetime_s is None else lifetime_s, **_rights(call))
    call.output.result(jsonable(issued), issued.token)
    call.output.remark(f"for the header `Authorization: Bearer TOKEN`; {_describe_token(issued)}")
    if issued.url:
        call.output.remark(f"this node serves HTTP at {issued.url}")
        if issued.ca and issued.url.startswith("https:"):
            for line in ("curl and Python trust it after:", *https_trust.shell_lines(issued.ca, https_trust.CURL)):
                call.output.remark(line)
    else:
        call.output.remark(f"this node has no HTTP gateway: {issued.why_closed}; other nodes accept the token")
    return 0


def web(call: Invocation) -> int:
    """Print a link that opens the console and logs the browser in."""
    lifetime_s = call.duration("--expires")
    issued = _issue_token(call, DAY_S if lifetime_s is None else lifetime_s)
    if not issued.url:
        raise errors.Unready(f"the node has no HTTP gateway: {issued.why_closed or 'no reason given'}")
    link = f"{issued.url}login?token={issued.token}"
    call.output.result({**jsonable(issued), "link": link}, link)
    call.output.remark(f"open it in a browser, and keep it secret; {_describe_token(issued)}")
    if is_loopback(issued.url.rstrip("/").partition("://")[2]):
        call.output.remark("only browsers on the node's machine can reach it ([gateway] listen)")
    elif issued.ca:
        call.output.remark("the browser warns until you import the authority that `p2pfs-cli https ca` prints")
    return 0


def _issue_token(call: Invocation, lifetime_s: float) -> AccessToken:
    """Return a token with the requested rights, or by default the highest role or else the limit that the caller has.
    """
    is_requested = any(call.options[it] for it in ("--role", "--read", "--write"))
    for role in () if is_requested else ("admin", "store", "read"):
        with contextlib.suppress(errors.Forbidden):
            return call.client.token(role=role, expires_s=lifetime_s)
    return call.client.token(expires_s=lifetime_s, **_rights(call))


def _describe_token(issued: AccessToken) -> str:
    rights = f"may {Limit(issued.read, issued.write)}" if issued.role == LIMITED else f"role {issued.role}"
    return f"{rights}, until {utc_minute(issued.expires)}; p2pfs-cli forget --revoke {issued.id} revokes it"


def https(call: Invocation) -> int:
    """Print the authorities of `[gateway] auto_https`, or turn that on."""
    pem = call.client.own_facts().https_ca
    if not pem:
        raise errors.Refused("this node serves HTTPS with your own certificate, [gateway] tls_cert")
    if call.options["ca"]:
        call.output.result({"ca": pem}, pem.rstrip())
    else:
        _turn_on(call)
        call.output.result({"ca": pem}, "this node now serves other machines only by HTTPS, on the same ports")
        call.output.remark("change its clients to https://, and have them trust what `p2pfs-cli https ca` prints")
    return 0


def _turn_on(call: Invocation) -> None:
    if not (name := call.client.reload_disks().file):
        raise errors.Refused("the node has options from -o or its environment; set [gateway] auto_https = on yourself")
    try:
        with config_file.locked(name) as file:
            config_file.write_option(file, "gateway.auto_https", ["on"])
    except (OSError, errors.UsageError) as error:
        reason = getattr(error, "strerror", None) or error
        raise errors.Refused(f"cannot set [gateway] auto_https = on in {name}: {reason}") from None
    call.client.reload_disks()
    if call.client.own_facts().plain_addresses:
        raise errors.Refused(f"-o or P2PFS_GATEWAY_AUTO_HTTPS overrides {name}; change that, and restart the node")
