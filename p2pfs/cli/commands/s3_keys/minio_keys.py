"""Implements `s3 key import` for an IAM export of MinIO."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from p2pfs import errors
from p2pfs.cli.commands.s3_keys.key_summary import describe_rights
from p2pfs.cli.invocation import Invocation
from p2pfs.client.minio_iam.export_file import Export
from p2pfs.client.minio_iam.key_rights import ROLES, Rights, greatest
from p2pfs.core.buckets.names import SCHEME, is_bucket_name

if TYPE_CHECKING:
    from p2pfs.client.reports import AccessKey

_EXPIRY_SLACK_S = 60
"""A node counts a lifetime by its own clock, so the same import gives a slightly different expiry."""
_NOMINAL_LIFETIME_S = 50 * 365 * 86400
"""For a key that may do everything in S3. Without any limit it would also administer the cluster in the console."""
_OVERRIDE = "--profile=ACCESS_KEY --ignore-policy --role=ROLE [--bucket=BUCKET]"


def import_keys(call: Invocation, export: Export) -> int:
    """Import the keys and print a result for each. Return 1 if any is skipped."""
    most, lifetime_s, names = _ceiling(call), call.duration("--expires"), _chosen(call, export)
    existing = {it.access_key: it for it in call.client.access_keys()}
    skipped = 0
    for name in names:
        try:
            row = _import_key(call, export, name, most, lifetime_s, existing.get(name))
        except errors.UsageError as error:
            skipped += 1
            reason = f"{error}; the key that has this name here stays as it is" if name in existing else str(error)
            row = {"result": "skipped", "reason": reason}
        call.output.rows([({"access_key": name, **row}, f"{name} {_describe(row)}")])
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
) -> dict[str, Any]:
    """Return the fields of a key's result. Raises UsageError with the reason to skip it."""
    given, now = export.credentials(name), time.time()
    expires = min(given.expires or math.inf, math.inf if lifetime_s is None else now + lifetime_s)
    if expires < now + 1:
        raise errors.UsageError("it has expired")
    rights, losses = (most, []) if call.options["--ignore-policy"] else greatest(
        export.policies(name, call.options["--minio-root"]), export.user_of(name), most
    )
    label, bucket = call.options["--name"] or given.name, ",".join(rights.buckets)
    row = {"role": rights.role, "bucket": bucket, "prefix": rights.prefix, "narrowed": losses}
    if present:
        is_same = (present.role, present.bucket, present.prefix) == (rights.role, bucket, rights.prefix)
        if not is_same or (present.expires or math.inf) > expires + _EXPIRY_SLACK_S:
            raise errors.UsageError("it exists with other rights or a later expiry")
        return {"result": "exists", **row, "name": present.name, "expires": present.expires}
    if rights == Rights() and not call.options["--role"]:
        expires = min(expires, now + _NOMINAL_LIFETIME_S)
    if call.options["--dry-run"]:
        return {"result": "importable", **row, "name": label, "expires": None if expires == math.inf else expires}
    new = call.client.new_access_key(
        access_key=name, secret_key=given.secret_key, name=label, role=rights.role, bucket=bucket,
        prefix=rights.prefix or None, expires_s=None if expires == math.inf else expires - time.time(),
    )
    return {"result": "imported", **row, "name": label, "expires": new.expires}


def _describe(row: dict[str, Any]) -> str:
    if row["result"] == "skipped":
        return f"is skipped: {row['reason']}"
    state = "exists (secrets are not compared)" if row["result"] == "exists" else f"is {row['result']}"
    losses = f"; narrowed, without {'; '.join(row['narrowed'])}" if row["narrowed"] else ""
    return f"{state}: {describe_rights(row['role'], row['bucket'], row['prefix'], row['expires'])}{losses}"
