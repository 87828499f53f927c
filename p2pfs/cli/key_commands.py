"""Implements `s3 key`, which creates, lists and removes access keys."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from p2pfs.cli.invocation import Invocation, jsonable

if TYPE_CHECKING:
    from p2pfs.client.reports import AccessKey


def key(call: Invocation) -> int:
    """Run an `s3 key` subcommand."""
    if call.options["new"]:
        _create(call)
    elif call.options["rm"]:
        removed = call.client.remove_access_key(call.options["ACCESS_KEY"])
        call.output.result(
            jsonable(removed), f"{removed.access_key} is removed: all nodes will reject it within a few seconds"
        )
    else:
        _list(call)
    return 0


def _create(call: Invocation) -> None:
    """Create an access key and print it as environment variables for S3 clients. The secret is shown only once."""
    new = call.client.new_access_key(
        role=call.options["--role"] or "store", bucket=call.options["--bucket"], name=call.options["--name"] or "",
        expires_s=call.duration("--expires"),
    )
    call.output.result(jsonable(new), f"AWS_ACCESS_KEY_ID={new.access_key}\nAWS_SECRET_ACCESS_KEY={new.secret_key}")
    scope = f"bucket{'s' * (',' in new.bucket)} {new.bucket}" if new.bucket else "all buckets"
    until = "" if new.expires is None else f", until {_time(new.expires)}"
    call.output.remark(
        f"role {new.role}, {scope}{until}; the secret is shown once; p2pfs-cli s3 key rm {new.access_key} revokes it"
    )
    if new.endpoint:
        call.output.remark(f"this node serves S3 at {new.endpoint}")


def _list(call: Invocation) -> None:
    keys = call.client.access_keys()
    columns = 6 if any(it.name or it.expires for it in keys) else 4  # scripts may rely on the first four alone
    call.output.table(
        ("ACCESS KEY", "ROLE", "BUCKET", "MADE", "EXPIRES", "NAME")[:columns],
        ((jsonable(it), _cells(it)[:columns]) for it in keys),
    )


def _cells(row: AccessKey) -> tuple[str, ...]:
    expires = "never" if row.expires is None else "expired" if row.expires <= time.time() else _time(row.expires)
    made = time.strftime("%F", time.gmtime(row.created))
    return row.access_key, row.role, row.bucket or "all", made, expires, row.name


def _time(seconds: float) -> str:
    return time.strftime("%FT%RZ", time.gmtime(seconds))
