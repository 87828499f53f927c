"""Implements `s3 key`, which creates, imports, lists and removes access keys."""

import math
import shlex
import sys
import time
from operator import itemgetter
from typing import Literal, NamedTuple, TypedDict
lazy import getpass

from p2pfs import errors
from p2pfs.access import https_trust
from p2pfs.buckets.names import SCHEME, is_bucket_name
from p2pfs.cli.invocation import Invocation, jsonable
from p2pfs.protocol.rights import BACKUP, RESTIC
lazy from p2pfs.access.verbs import AccessKey, NewAccessKey
lazy from p2pfs.client import credentials_file, minio_iam
lazy from p2pfs.client.credentials_file import Credentials
lazy from p2pfs.client.minio_iam import ROLES, Export, Rights, greatest
lazy from p2pfs.config.value_types import is_loopback

_PIPED_COLUMNS = ["ACCESS KEY", "ROLE", "BUCKET", "MADE", "EXPIRES", "NAME"]

_EXPIRY_SLACK_S = 60
"""A node counts a lifetime by its own clock, so the same import gives a slightly different expiry."""
_NOMINAL_LIFETIME_S = 50 * 365 * 86400
"""For a key that may do everything in S3. Without any limit it would also administer the cluster in the console."""
_OVERRIDE = "--profile=ACCESS_KEY --ignore-policy --role=ROLE [--bucket=BUCKET]"


class _Limits(TypedDict):
    """The arguments of `Client.new_access_key` that options set."""

    role: str
    bucket: str | None
    prefix: str | None
    name: str
    expires_s: float | None


class _Imported(NamedTuple):
    """What became of a key in an export of MinIO, unless it was skipped."""

    result: Literal["imported", "importable", "exists"]
    role: str
    bucket: str
    prefix: str
    narrowed: list[str]
    """What its policies allowed beyond these rights."""
    name: str
    expires: float | None


def key(call: Invocation) -> int:
    """Run an `s3 key` subcommand."""
    if call.options["new"]:
        _create(call)
    elif call.options["import"]:
        return _import(call)
    elif call.options["rm"]:
        removed = call.client.remove_access_key(call.options["ACCESS_KEY"])
        call.output.result(
            jsonable(removed), f"{removed.access_key} is removed: all nodes will reject it within a few seconds"
        )
    else:
        _list(call)
    return 0


def _limits(call: Invocation) -> _Limits:
    return {
        "role": call.options["--role"] or "store", "bucket": call.options["--bucket"],
        "prefix": call.options["--prefix"], "name": call.options["--name"] or "",
        "expires_s": call.duration("--expires"),
    }


def _create(call: Invocation) -> None:
    """Create an access key and print it as environment variables for S3 clients. The secret is shown only once."""
    new = call.client.new_access_key(**_limits(call))
    call.output.result(jsonable(new), f"AWS_ACCESS_KEY_ID={new.access_key}\nAWS_SECRET_ACCESS_KEY={new.secret_key}")
    _print_endpoint(call, new)
    call.output.remark(f"{_summary(new)}; the secret is shown once; p2pfs-cli s3 key rm {new.access_key} revokes it")


def _print_endpoint(call: Invocation, new: NewAccessKey) -> None:
    """Print to standard error: standard output gets exported, and the node cannot know how a client reaches it."""
    if not new.endpoint:
        call.output.remark("this node does not serve S3 ([s3] listen); use the endpoint of another node")
        return
    call.output.remark(f"clients also need: export AWS_ENDPOINT_URL={new.endpoint} AWS_DEFAULT_REGION={new.region}")
    for line in https_trust.shell_lines(new.ca, https_trust.RESTIC if new.role == RESTIC else https_trust.MOST):
        call.output.remark(line)
    if new.role == RESTIC:
        folder = f"{new.bucket.partition(',')[0] or 'BUCKET'}/{new.prefix}".rstrip("/")
        call.output.remark(f"restic needs: export RESTIC_REPOSITORY={shlex.quote(f's3:{new.endpoint}/{folder}')}")
    elif new.role == BACKUP:
        call.output.remark("restic cannot remove its locks with this key; give it one with --role=restic")
    if is_loopback(new.endpoint.partition("://")[2]):
        call.output.remark("only programs on the node's machine can reach that endpoint; [s3] listen changes it")


def _import(call: Invocation) -> int:
    limits, path = _limits(call), call.options["FILE"] or "-"
    source = "standard input" if path == "-" else path
    is_typed = path == "-" and sys.stdin is not None and sys.stdin.isatty()
    data = b"" if is_typed else _read(path, minio_iam.MAX_BYTES + 1)
    if data.startswith(minio_iam.MAGIC):
        return _import_minio_keys(call, minio_iam.parse(data, source))
    for option in ("--dry-run", "--ignore-policy", "--minio-root"):
        if call.options[option]:
            raise errors.UsageError(f"{option} is only for the zip file of `mc admin cluster iam export`")
    given = _prompt() if is_typed else credentials_file.parse(data, source, call.options["--profile"])
    if not call.options["--role"] and credentials_file.is_csv(data):
        raise errors.UsageError(f"{source} does not say what the key may do; give --role, and --bucket to limit it")
    _import_one(call, given, limits)
    return 0


def _import_one(call: Invocation, given: Credentials, limits: _Limits) -> None:
    """Add a key that applications already have. Options override the name and the expiry in its file."""
    limits["name"] = limits["name"] or given.name
    if limits["expires_s"] is None and given.expires is not None:
        limits["expires_s"] = remaining_s = given.expires - time.time()
        if remaining_s < 1:
            raise errors.UsageError(f"this key expired at {_time(given.expires)}; --expires gives it a new lifetime")
    new = call.client.new_access_key(access_key=given.access_key, secret_key=given.secret_key, **limits)
    fields = {name: value for name, value in jsonable(new).items() if name != "secret_key"}
    call.output.result(fields, f"{new.access_key} is imported: {_summary(new)}")
    _print_endpoint(call, new)


def _prompt() -> Credentials:
    try:  # neither is echoed, in case both are pasted at once
        entered = getpass.getpass("access key (not shown): "), getpass.getpass("secret key (not shown): ")
    except (EOFError, UnicodeError):
        raise errors.UsageError("no key was entered") from None
    if not all(it.strip() for it in entered):
        raise errors.UsageError("both the access key and the secret key are needed")
    return Credentials(entered[0].strip(), entered[1].strip())


def _read(path: str, max_bytes: int) -> bytes:
    try:
        with open(0 if path == "-" else path, "rb", closefd=path != "-") as file:
            return file.read(max_bytes)
    except OSError as error:  # the path is not quoted, since a user may have typed the secret there
        raise errors.UsageError(
            f"cannot read the file: {error.strerror}; a key comes from a file or standard input, not from an argument"
        ) from None


def _summary(key: NewAccessKey | _Imported) -> str:
    """Return a phrase such as `role read, bucket photos`."""
    scope = f"bucket{'s' * (',' in key.bucket)} {key.bucket}" if key.bucket else "all buckets"
    until = "" if key.expires is None else f", until {_time(key.expires)}"
    return f"role {key.role}, {scope}{key.prefix and ', prefix ' + key.prefix}{until}"


def _list(call: Invocation) -> None:
    keys = call.client.access_keys()
    titles = [*_PIPED_COLUMNS[:-1], "LAST USED", "NAME"]
    if not sys.stdout.isatty():  # scripts rely on these columns, and on a name being the rest of its line
        titles = _PIPED_COLUMNS if any(it.name or it.expires for it in keys) else _PIPED_COLUMNS[:4]
    call.output.table(titles, ((jsonable(it), itemgetter(*titles)(_cells(it))) for it in keys))
    if keys and "LAST USED" in titles:
        call.output.remark("a key's use is recorded once an hour")


def _cells(row: AccessKey) -> dict[str, str]:
    expires = "never" if row.expires is None else "expired" if row.expires <= time.time() else _time(row.expires)
    scope = ",".join(f"{it}/{row.prefix}" for it in row.bucket.split(",")) if row.prefix else row.bucket or "all"
    return {
        "ACCESS KEY": row.access_key, "ROLE": row.role, "BUCKET": scope,
        "MADE": time.strftime("%F", time.gmtime(row.created)), "EXPIRES": expires,
        "LAST USED": "no record" if row.last_used is None else _time(row.last_used), "NAME": row.name,
    }


def _time(seconds: float) -> str:
    return time.strftime("%FT%RZ", time.gmtime(seconds))


def _import_minio_keys(call: Invocation, export: Export) -> int:
    """Import the keys of an IAM export, and print a result for each. Return 1 if any is skipped."""
    most, lifetime_s, names = _ceiling(call), call.duration("--expires"), _chosen(call, export)
    existing = {it.access_key: it for it in call.client.access_keys()}
    skipped = 0
    for name in names:
        try:
            imported = _import_key(call, export, name, most, lifetime_s, existing.get(name))
            fields, text = jsonable(imported), _describe(imported)
        except errors.UsageError as error:
            skipped += 1
            reason = f"{error}; the key that has this name here stays as it is" if name in existing else str(error)
            fields, text = {"result": "skipped", "reason": reason}, f"is skipped: {reason}"
        call.output.rows([({"access_key": name, **fields}, f"{name} {text}")])
    if skipped:
        call.output.finding(f"{skipped} of {len(names)} keys skipped; to choose an enabled key's rights: {_OVERRIDE}")
    return 1 if skipped else 0


def _ceiling(call: Invocation) -> Rights:
    role, text, prefix = call.options["--role"] or "admin", call.options["--bucket"] or "", call.options["--prefix"]
    buckets = sorted({it.removeprefix(SCHEME).rstrip("/") for it in text.replace(",", " ").split()})
    if role not in ROLES:
        raise errors.UsageError(f"--role must be one of {', '.join(ROLES)}")
    if text and not (buckets and all(map(is_bucket_name, buckets))):
        raise errors.UsageError("--bucket takes the names of whole buckets, such as photos,backups")
    if prefix is not None and not buckets:
        raise errors.UsageError("a key with a prefix needs one or more buckets")
    return Rights(role, tuple(buckets), "" if prefix is None else prefix.removesuffix("/") + "/")


def _chosen(call: Invocation, export: Export) -> list[str]:
    profile = call.options["--profile"]
    if call.options["--ignore-policy"] and not (profile and call.options["--role"]):
        raise errors.UsageError(f"--ignore-policy is for one key, with rights that you choose: {_OVERRIDE}")
    if not export.access_keys:
        raise errors.UsageError("the export has no users or service accounts; root's own key is never in it")
    if profile is not None and profile not in export.access_keys:
        raise errors.UsageError("--profile names no access key in the export; --dry-run without it lists them")
    return export.access_keys if profile is None else [profile]


def _import_key(
    call: Invocation, export: Export, name: str, most: Rights, lifetime_s: float | None, present: AccessKey | None
) -> _Imported:
    """Raises UsageError with the reason to skip the key."""
    given, now = export.credentials(name), time.time()
    expires = min(given.expires or math.inf, math.inf if lifetime_s is None else now + lifetime_s)
    if expires < now + 1:
        raise errors.UsageError("it has expired")
    rights, losses = (most, []) if call.options["--ignore-policy"] else greatest(
        export.policies(name, call.options["--minio-root"]), export.user_of(name), most
    )
    label, bucket = call.options["--name"] or given.name, ",".join(rights.buckets)
    granted = rights.role, bucket, rights.prefix, losses
    if present:
        is_same = (present.role, present.bucket, present.prefix) == (rights.role, bucket, rights.prefix)
        if not is_same or (present.expires or math.inf) > expires + _EXPIRY_SLACK_S:
            raise errors.UsageError("it exists with other rights or a later expiry")
        return _Imported("exists", *granted, present.name, present.expires)
    if rights == Rights() and not call.options["--role"]:
        expires = min(expires, now + _NOMINAL_LIFETIME_S)
    if call.options["--dry-run"]:
        return _Imported("importable", *granted, label, None if expires == math.inf else expires)
    new = call.client.new_access_key(
        access_key=name, secret_key=given.secret_key, name=label, role=rights.role, bucket=bucket,
        prefix=rights.prefix or None, expires_s=None if expires == math.inf else expires - time.time(),
    )
    return _Imported("imported", *granted, label, new.expires)


def _describe(key: _Imported) -> str:
    state = "exists (secrets are not compared)" if key.result == "exists" else f"is {key.result}"
    losses = f"; narrowed, without {'; '.join(key.narrowed)}" if key.narrowed else ""
    return f"{state}: {_summary(key)}{losses}"
