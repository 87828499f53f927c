"""Implements `share`, which makes, lists and revokes share links."""

lazy from urllib.parse import urlsplit

from p2pfs import errors
from p2pfs.access.https_trust import FRAGMENT
from p2pfs.cli.invocation import Invocation, jsonable, utc_minute
from p2pfs.cli.output import print_stderr
lazy from p2pfs.config import is_loopback


def share(call: Invocation) -> int:
    """Print a new link alone on standard output, or list or revoke links."""
    if call.options["ls"]:
        call.output.table(("ID", "EXPIRES", "REF", "LINK"), (
            (jsonable(it), (it.id, utc_minute(it.expires), it.ref, it.url or it.path)) for it in call.client.shares()
        ))
    elif call.options["revoke"]:
        _revoke(call)
    else:
        _create(call)
    return 0


def _create(call: Invocation) -> None:
    if call.ref in ("revoke", "rm") and not call.options["--"]:
        raise errors.UsageError(f"to revoke a link: share revoke LINK; to share this name: share -- {call.ref}")
    lifetime_s = call.duration("--expires")
    made = call.client.share(call.ref) if lifetime_s is None else call.client.share(call.ref, expires_s=lifetime_s)
    call.output.result(jsonable(made), made.url or made.path)
    later = "" if not made.follows else ", with later versions" if made.type == "file" else ", with all that is added"
    call.output.remark(f"anyone with the link can read {made.ref}{later}, until {utc_minute(made.expires)}")
    call.output.remark(f"p2pfs-cli share revoke {made.id} revokes it")
    if not made.url:
        _warn(call, "this node has no HTTP gateway: put the address of one that has before the path")
    elif is_loopback(f"{urlsplit(made.url).hostname}:0"):  # a URL may have no port
        _warn(
            call,
            "this link works only on the node's machine. For others, set [gateway] share_listen = 0.0.0.0:4883, which "
            "serves nothing but links, auto_https = on, and share_url = https://HOST:4883 with a name that they reach",
        )
    elif FRAGMENT in made.url:
        call.output.remark("p2pfs-cli get checks the server by the link; browsers must trust `p2pfs-cli https ca`")


def _warn(call: Invocation, text: str) -> None:
    """Unlike a remark, this also reaches the log of a script that would send out a useless link."""
    if not call.options["--quiet"] and not call.output.is_json:
        print_stderr(f"p2pfs-cli: {text}")


def _revoke(call: Invocation) -> None:
    for link in call.options["LINK"]:
        revoked = call.client.revoke_share(link)
        call.output.result(jsonable(revoked), f"the link {revoked.share.id} to {revoked.share.ref} is revoked")
        if not revoked.is_permanent:
            call.output.remark("the revocation list is half full, so a ledger from an old backup would bring it back")
