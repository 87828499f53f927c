"""Implements `s3 key`, which creates, imports, lists and removes access keys."""

from __future__ import annotations

import shlex
import sys
import time
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from p2pfs import errors
from p2pfs.cli.commands.s3_keys.key_summary import describe_rights
from p2pfs.cli.invocation import Invocation, jsonable
from p2pfs.core.auth import https_trust
from p2pfs.core.auth.rights import BACKUP, RESTIC

if TYPE_CHECKING:
    from p2pfs.client.credentials_file import Credentials
    from p2pfs.client.reports import AccessKey, NewAccessKey

_PIPED_COLUMNS = ["ACCESS KEY", "ROLE", "BUCKET", "MADE", "EXPIRES", "NAME"]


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


def _limits(call: Invocation) -> dict[str, Any]:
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
    from p2pfs.config.value_types import is_loopback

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
    from p2pfs.cli.commands.s3_keys import minio_keys
    from p2pfs.client import credentials_file
    from p2pfs.client.minio_iam import export_file

    limits, path = _limits(call), call.options["FILE"] or "-"
    source = "standard input" if path == "-" else path
    is_typed = path == "-" and sys.stdin is not None and sys.stdin.isatty()
    data = b"" if is_typed else _read(path, export_file.MAX_BYTES + 1)
    if data.startswith(export_file.MAGIC):
        return minio_keys.import_keys(call, export_file.parse(data, source))
    for option in ("--dry-run", "--ignore-policy", "--minio-root"):
        if call.options[option]:
            raise errors.UsageError(f"{option} is only for the zip file of `mc admin cluster iam export`")
    given = _prompt() if is_typed else credentials_file.parse(data, source, call.options["--profile"])
    if not call.options["--role"] and credentials_file.is_csv(data):
        raise errors.UsageError(f"{source} does not say what the key may do; give --role, and --bucket to limit it")
    _import_one(call, given, limits)
    return 0


def _import_one(call: Invocation, given: Credentials, limits: dict[str, Any]) -> None:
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
    import getpass

    from p2pfs.client.credentials_file import Credentials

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


def _summary(new: NewAccessKey) -> str:
    return describe_rights(new.role, new.bucket, new.prefix, new.expires)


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
