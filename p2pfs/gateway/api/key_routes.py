"""The API's routes for S3 access keys."""

import shlex
from functools import partial
from typing import Literal, NamedTuple

from p2pfs import errors
from p2pfs.access import https_trust
from p2pfs.access.key_format import REGION
from p2pfs.access.verbs import LIST_KEYS, AccessKey, NewAccessKey, all_keys
from p2pfs.buckets.names import is_bucket_name
from p2pfs.config import is_loopback
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Route
from p2pfs.protocol.rights import BACKUP, Right


class Key(NamedTuple):
    """An access key, without its secret."""

    access_key: str
    name: str
    role: str
    buckets: list[str]
    """Empty if the key is for all buckets."""
    created: float
    expires: float | None
    is_expired: bool
    prefix: str
    """The folder in each of its buckets that the key is restricted to, or empty."""
    last_used: float | None
    """Up to an hour before the real last use. Null if no use is recorded."""


class KeyList(NamedTuple):
    """All access keys."""

    keys: list[Key]
    endpoint: str
    """The URL of this node's S3 gateway, or empty if it is not running."""
    region: str


class NewKey(NamedTuple):
    """An access key to create."""

    name: str = ""
    """A label for people."""
    role: Literal["read", "backup", "restic", "store", "admin"] = "store"
    """`backup` is `store` without deleting and overwriting. `restic` may also delete restic's lock files."""
    buckets: list[str] | None = None
    """The only buckets that the key is for. They need not exist yet."""
    expires_s: int | None = None
    """The key's lifetime."""
    prefix: str | None = None
    """The only folder, in each of `buckets`, that the key is for."""
    access_key: str | None = None
    """With `secret_key`, imports a key that applications already have."""
    secret_key: str | None = None


class Snippets(NamedTuple):
    """Lines for a POSIX shell that set up a client."""

    aws: str
    rclone: str
    restic: str


class CreatedKey(NamedTuple):
    """A new access key. Its secret is never shown again."""

    key: Key
    secret_key: str
    endpoint: str
    region: str
    note: str
    """Why clients may not reach the endpoint, or empty."""
    snippets: Snippets


class RevokedKey(NamedTuple):
    """The result of revoking an access key."""

    key: Key
    lost: list[str]
    dry_run: bool


def _describe(call: ApiCall, key: AccessKey | NewAccessKey) -> Key:
    is_expired = key.expires is not None and key.expires * 1000 <= call.ctx.node.ledger.stamp_ms()
    buckets = key.bucket.split(",") if key.bucket else []
    last_used = key.last_used if isinstance(key, AccessKey) else None
    return Key(
        key.access_key, key.name, key.role, buckets, key.created or 0, key.expires, is_expired, key.prefix, last_used
    )


def _list(call: ApiCall) -> KeyList:
    page = all_keys(partial(call.ctx.node.transport.call, LIST_KEYS))
    return KeyList([_describe(call, it) for it in page.keys], page.endpoint, REGION)


def _create(call: ApiCall) -> CreatedKey:
    buckets = call.body.buckets or []
    for name in buckets:
        if not is_bucket_name(name):  # an empty one, joined, would mean all buckets
            raise errors.UsageError(f"{name[:70]!r} is not a bucket name")
    given = call.body.access_key, call.body.secret_key
    if given != (None, None) and not all(given):
        raise errors.UsageError("to import a key, give both access_key and secret_key")
    new = call.ctx.node.new_access_key(
        role=call.body.role, bucket=",".join(buckets), name=call.body.name, expires_s=call.body.expires_s,
        prefix=call.body.prefix, access_key=call.body.access_key, secret_key=call.body.secret_key,
    )
    note = ""
    if not new.endpoint:
        note = "This node's S3 gateway is not running ([s3] listen). Replace ENDPOINT with the URL of another node's."
    elif is_loopback(new.endpoint.partition("://")[2]):
        note = "Only programs on the node's machine can reach this endpoint; [s3] listen changes that."
    key = _describe(call, new)
    return CreatedKey(key, new.secret_key, new.endpoint, REGION, note, _snippets(new, key.buckets))


def _snippets(new: NewAccessKey, buckets: list[str]) -> Snippets:
    def trust(variables: tuple[str, ...]) -> str:
        return "".join(f"{it}\n" for it in https_trust.shell_lines(new.ca, variables))

    key, secret, endpoint = map(shlex.quote, (new.access_key, new.secret_key, new.endpoint or "ENDPOINT"))
    bucket = buckets[0] if buckets else ""
    folder = f"{bucket}/{new.prefix}" if new.prefix else bucket
    exports = f"export AWS_ACCESS_KEY_ID={key}\nexport AWS_SECRET_ACCESS_KEY={secret}\n"
    exports += f"export AWS_DEFAULT_REGION={REGION}\n"
    path = f"{folder.removesuffix('/') or 'backups'}/restic"
    repository = shlex.quote(f"s3:{new.endpoint or 'ENDPOINT'}/{path}")
    locks = f"# restic must delete {path}/locks/* and this key cannot: use a key with the role restic\n"
    return Snippets(
        f"{trust(https_trust.AWS)}{exports}"
        f"export AWS_ENDPOINT_URL={endpoint}\n"  # older versions of aws ignore it, and would contact Amazon
        f'aws --endpoint-url "$AWS_ENDPOINT_URL" s3 ls{folder and " " + shlex.quote("s3://" + folder)}',
        f"{trust(https_trust.RCLONE)}{exports}"  # an argument would show the secret to all users of the machine
        f"rclone config create p2pfs s3 provider=Other env_auth=true region={REGION} endpoint={endpoint}\n"
        f"rclone lsf {shlex.quote('p2pfs:' + folder)}",
        f"{trust(https_trust.RESTIC)}{exports}export RESTIC_REPOSITORY={repository}\n"
        f"{locks if new.role == BACKUP else ''}"
        f"restic {'--no-lock snapshots' if new.role == 'read' else 'init'}",
    )


def _revoke(call: ApiCall) -> RevokedKey:
    if not call.is_dry_run:
        key = _describe(call, call.ctx.node.remove_access_key(call.path_arg))
    elif matches := [it for it in _list(call).keys if it.access_key == call.path_arg]:
        key = matches[0]
    else:
        raise errors.NotFound(f"there is no access key {call.path_arg[:128]!r}")
    scope = ", ".join(f"{it}/{key.prefix}" if key.prefix else it for it in key.buckets) or "all buckets"
    lost = f"Programs and presigned URLs that use {key.name or key.access_key} will lose access to {scope}."
    return RevokedKey(key, ["The key has expired already." if key.is_expired else lost], call.is_dry_run)


ROUTES = (
    Route("GET", "keys", Right.ADMINISTER, _list, "S3 access keys, without their secrets", KeyList),
    Route("POST", "keys", Right.ADMINISTER, _create, "create or import an access key; only this response has a secret",
          CreatedKey, status=201, json_body=NewKey),
    Route("DELETE", "keys/{access_key}", Right.ADMINISTER, _revoke, "revoke an access key", RevokedKey, (DRY_RUN,)),
)
