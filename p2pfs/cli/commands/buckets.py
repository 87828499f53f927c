"""Implements the bucket commands: `s3 mb`, `s3 rb`, `s3 quota`, `s3 parity`, `apply`, `snapshot` and `cp`."""

from p2pfs import units
from p2pfs.admin.verbs import Applied
from p2pfs.buckets.rows import DEFAULT_PARITY
from p2pfs.cli.commands.backup import export_buckets, import_buckets
from p2pfs.cli.commands.kms import kms
from p2pfs.cli.commands.s3_keys import key
from p2pfs.cli.invocation import Invocation, exact_bytes, jsonable, plural


def s3(call: Invocation) -> int:
    """Run an `s3` subcommand: manage keys, a quota or a parity setting, or export or import a backup."""
    if call.options["kms"]:
        return kms(call)
    if call.options["key"]:
        return key(call)
    if call.options["export"]:
        return export_buckets(call)
    if call.options["import"]:
        return import_buckets(call)
    if call.options["mb"] or call.options["rb"]:
        return _create_or_delete(call)
    if call.options["quota"]:
        return _quota(call)
    return _parity(call)


def _create_or_delete(call: Invocation) -> int:
    is_new = call.options["mb"]
    bucket = (call.client.create_bucket if is_new else call.client.delete_bucket)(call.options["BUCKET"])
    call.output.result(jsonable(bucket), f"s3://{bucket.name} is {'created' if is_new else 'deleted'}")
    return 0


def _quota(call: Invocation) -> int:
    """Print a bucket's quota, after setting it if SIZE is given."""
    text = call.options["SIZE"]
    quota = 0 if text == "none" else None if text is None else units.parse_size(text)
    bucket = call.client.bucket_quota(call.options["BUCKET"], quota)
    limit = f"may hold {exact_bytes(bucket.quota)}" if bucket.quota else "has no quota"
    call.output.result(jsonable(bucket), f"{bucket.name} {limit}, and holds {exact_bytes(bucket.bytes)}")
    return 0


def _parity(call: Invocation) -> int:
    """Print how a bucket stores new objects, after changing that if SETTING is given."""
    bucket = call.client.bucket_parity(call.options["BUCKET"], call.options["SETTING"])
    policy = f"parity {bucket.parity}" if bucket.parity else plural(bucket.replicas, "replica")
    origin = ", the cluster's default" if bucket.setting == DEFAULT_PARITY else ""
    call.output.result(jsonable(bucket), f"{bucket.name} stores new objects with {policy}{origin}")
    if call.options["SETTING"]:
        call.output.remark("existing objects stay as they are")
    return 0


def apply(call: Invocation) -> int:
    """Apply a file of buckets and keys, and print what happens to each."""
    is_dry_run = call.options["--dry-run"]

    def show(it: Applied) -> None:
        outcome = f"would be {it.outcome}" if is_dry_run and it.outcome != "unchanged" else it.outcome
        lines = [f"{it.kind} {it.name}: {outcome}", *(f"  {change}" for change in it.changes)]
        lines += (f"  ! {warning}" for warning in it.warnings)
        call.output.result(jsonable(it) | {"dry_run": is_dry_run}, "\n".join(lines))

    call.client.apply(call.options["FILE"], dry_run=is_dry_run, on_result=show)
    return 0


def snapshot(call: Invocation) -> int:
    """Pin a snapshot of a bucket, and print its CID and name."""
    pin = call.client.snapshot(call.options["BUCKET"])
    call.output.result(jsonable(pin), f"{pin.cid}  {pin.name}")
    call.output.remark(f"{plural(pin.objects, 'object')}, {exact_bytes(pin.size)}")
    if pin.encrypted:
        call.output.finding(f"warning: the snapshot holds the ciphertext of {plural(pin.encrypted, 'SSE-C object')}")
    return 0


def copy(call: Invocation) -> int:
    """Make objects of a pin's files, and print them."""
    copied = call.client.copy(call.ref, call.options["TARGET"])
    call.output.rows((jsonable(it), f"{it.cid}  {it.name}") for it in copied)
    return 0
