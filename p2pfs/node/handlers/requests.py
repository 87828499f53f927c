"""Parses the arguments that several verbs have in common, and identifies the caller."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Annotated, Any

from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.backup import ledger_merge
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.names import SCHEME
from p2pfs.catalog.pins import check_name
from p2pfs.cluster.swim.member import Member
from p2pfs.formats.json_records import matches
from p2pfs.health.duplicate_members import describe
from p2pfs.net.server import Session
from p2pfs.node.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.rights import ROLES, Right
from p2pfs.protocol.wire import Line

Handler = Callable[[Services, Session, Line], None]

MAX_REPLICAS = 64
OPTIONS: dict[str, type] = {
    "name": str, "replicas": int, "chunker": str, "hash": str, "dry_run": bool, "role": str,
    "pinned": bool, "sha256": bool, "parity": str,
}
"""`role`: the end user's role, when a gateway acts for a user with fewer rights than its own.
`pinned`: false for content that a bucket will reference. `sha256`: false if the whole file's digest is not needed.
"""
DisplacedHistory = Annotated[
    str, matches(re.compile(f"{ledger_merge.DISPLACED}[0-9a-f]{{8}}"), f"{ledger_merge.DISPLACED} and 8 hex digits")
]
"""The name of the history under which a request's displaced rows are kept."""


def check_role(role: object, roles: Collection[str] = ROLES) -> str:
    """Return one of these roles. Raises UsageError."""
    if not isinstance(role, str) or role not in roles:
        raise errors.UsageError(f"{str(role)[:40]!r} is not a role; choose from: {', '.join(roles)}")
    return role


def is_cluster_scope(line: Line) -> bool:
    """Report whether the request's scope is the cluster rather than this node. Raises UsageError."""
    scope: str = line.args[0]
    if scope not in ("node", "cluster"):
        raise errors.UsageError(f"{line.verb.name} is about the node or the cluster, not {scope[:40]!r}")
    return scope == "cluster"


def checked_token(services: Services, text: str) -> tuple[tokens.Token, str]:
    """Return the claims of a token, and why this node may have missed its end, or "". Raises IdentityRefused."""
    claims, revoker = tokens.verify(services.identity.token_keys, text, time.time()), services.revoker
    doubt = revoker.catch_up()
    try:
        if revoker.is_revoked(claims.id):
            raise errors.IdentityRefused(f"the token {claims.id} was revoked; p2pfs-cli token makes another one")
        if revoker.is_logged_out(text, claims.expires):
            raise errors.IdentityRefused("this login has ended; log in again")
    except errors.Unready as error:  # its replica of the ledger is incomplete
        doubt = doubt or str(error)
    return claims, "" if revoker.vouches_for(claims.id) else doubt


def read_flags(body: bytes, *known: str) -> dict[str, bool]:
    """Parse a JSON body of boolean flags; an absent flag is false. Raises UsageError, ProtocolError."""
    options = wire.parse_json(body, dict)
    for key, value in options.items():
        if key not in known or not isinstance(value, bool):
            raise errors.UsageError(
                f"invalid option {key!r} = {value!r}: the options are {', '.join(known)}, each true or false"
            )
    return {key: options.get(key, False) for key in known}


def find_member(services: Services, text: str, prefers_dead: bool = False) -> Member:
    """Return the member with this ID or name. Raises NotFound, or UsageError if the name is ambiguous.

    `prefers_dead` is for requests that apply only to dead members, so that a live one cannot be meant.
    """
    members = services.cluster.members()
    found = [it for it in members if it.id == text] or [it for it in members if it.name == text]
    if not found:
        raise errors.NotFound(f"no member is called {text[:80]!r}; there are: {', '.join(it.name for it in members)}")
    if prefers_dead and len(dead := [it for it in found if it.state == "dead"]) == 1:
        return dead[0]
    if len(found) > 1:
        ids = ", ".join(map(describe, found))
        raise errors.UsageError(f"several members are called {text[:80]!r}; name one by its id: {ids}")
    return found[0]


def member_id(session: Session) -> str:
    """Return the caller's ID as authenticated by TLS. Only members may send these verbs."""
    assert session.peer.id is not None, "the listener was checked earlier"
    return session.peer.id


def naming_ref(handler: Handler) -> Handler:
    """Wrap the handler of a verb that begins with a REF, so that Unavailable names it, and not only a block."""
    def run(services: Services, session: Session, line: Line) -> None:
        try:
            handler(services, session, line)
        except errors.Unavailable as error:
            raise error.about(line.args[0]) from None

    return run


def find(services: Services, line: Line) -> ResolvedRef:
    """Resolve the REF in the request's first argument, and note the stripe map that reading it may need."""
    resolved, reads = Resolver(services).find(line.args[0]), services.stripes.loader.reads
    reads.note_read(resolved.trail[0] if resolved.trail else resolved.cid)
    if resolved.coding and resolved.coding.map:
        reads.note_maps([resolved.coding.map])
    return resolved


def find_plain(services: Services, line: Line, allows_sse_c: bool = False) -> ResolvedRef:
    """Like `find`, for a request whose caller takes the CID for the content. Raises Encrypted.

    `allows_sse_c` is for a caller that keeps the blocks: with the user's own key, their ciphertext stays readable.
    """
    resolved = find(services, line)
    if resolved.encrypted is None or (allows_sse_c and not is_managed(resolved.encrypted.encryption)):
        return resolved
    way = "p2pfs-cli get 0.2 or later, or an S3 client" if is_managed(resolved.encrypted.encryption) else (
        "an S3 client and its key (SSE-C)"
    )
    raise errors.Encrypted(f"{line.args[0][:200]!r} is encrypted, and its blocks are ciphertext; read it with {way}")


def read_options(body: bytes, extra: Mapping[str, type] = MappingProxyType({})) -> dict[str, Any]:
    """Parse the JSON options of IMPORT, or with `extra` those of STORE. Raises UsageError, ProtocolError.

    A null value counts as absent.
    """
    known = {**OPTIONS, **extra}
    options = {key: value for key, value in wire.parse_json(body, dict).items() if value is not None}
    for key, value in options.items():
        if known.get(key) is float and type(value) is int:
            continue
        if key not in known or type(value) is not known[key]:
            raise errors.UsageError(f"invalid option {key!r} = {value!r}: the options are {', '.join(known)}")
    try:
        check_name(options.get("name", ""))
    except errors.ProtocolError as error:
        raise errors.UsageError(str(error)) from None
    if not 1 <= options.get("replicas", 1) <= MAX_REPLICAS:
        raise errors.UsageError(f"replicas = {options['replicas']}: give a number from 1 to {MAX_REPLICAS}")
    check_role(options.get("role", "admin"))
    return options


def effective_rights(session: Session, options: dict[str, Any]) -> Right:
    """Return the caller's rights, limited to the role that it acts for."""
    return session.peer.rights & ROLES[options.get("role", "admin")]


def check_pin_name(services: Services, name: str) -> None:
    """Raise Refused for a pin that is named like an object which would be encrypted, because a pin is not."""
    bucket = name.removeprefix(SCHEME).partition("/")[0]
    if name.startswith(SCHEME) and services.objects.encrypts(bucket):
        raise errors.Refused(
            f"the bucket {bucket} takes only encrypted objects, and this would be an unencrypted pin; use an S3 "
            "client, p2pfs-cli store, or PUT /api/v1/content"
        )
