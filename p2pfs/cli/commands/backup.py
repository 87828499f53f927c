"""Implements the backup and recovery commands: `s3 export`, `s3 import`, `ledger` and `recovery-kit`."""

import contextlib
import functools

from p2pfs import errors
from p2pfs.cli.invocation import Invocation, jsonable, plural, size, utc_date
lazy from p2pfs.client.backup.results import Merged
lazy from p2pfs.restore.ledger_merge import OUTCOMES
lazy from p2pfs.restore.verbs import RowResult


def export_buckets(call: Invocation) -> int:
    """Back up all buckets and pins. Exits with 1 if the backup is incomplete."""
    with call.output.progress("export") as progress:
        result = call.client.export_buckets(
            call.options["BACKUP"], content=not call.options["--metadata-only"], keep=call.count("--keep"),
            verify=call.options["--verify"], trust_sizes=call.options["--trust-sizes"],
            report=functools.partial(_show, call), progress=progress,
        )
    text = (
        f"{result.path}: {plural(result.buckets, 'bucket')}, {plural(result.access_keys, 'access key')}, "
        f"{plural(result.objects, 'object')}, {plural(result.versions, 'earlier version')}, "
        f"{plural(result.pins or 0, 'pin')}; {size(result.new_bytes)} copied"
    )
    if result.removed_exports or result.removed_bytes:
        text += f"; {plural(result.removed_exports, 'earlier export')} and {size(result.removed_bytes)} removed"
    call.output.result(jsonable(result), text)
    if result.replaced_blocks:
        call.output.finding(f"replaced {plural(result.replaced_blocks, 'damaged block')} of the backup; check its disk")
    if result.missing:
        call.output.finding(f"the backup is missing the content of {result.missing:,} of the objects and pins")
    for warning in result.warnings:
        call.output.finding(warning)
    if result.master_keys:
        _advise_on_master_keys(call, set(result.master_keys))
    return int(bool(result.missing or result.warnings))


def _advise_on_master_keys(call: Invocation, needed: set[str]) -> None:
    """Say that the backup needs a kit; to a nightly job only if none recovers its master keys."""
    with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):
        needed = needed - {it.fingerprint for it in call.client.list_master_keys().versions if it.is_exported}
    text = "its encrypted objects cannot be restored without a recovery kit, or an export of the master keys"
    if needed:
        call.output.finding(f"warning: {text}; make one: p2pfs-cli recovery-kit FILE")
    else:
        call.output.remark(f"{text}; keep yours")


def import_buckets(call: Invocation) -> int:
    """Import a backup. Exits with 1 if a row or a bucket's settings were not restored; newer objects are no failure."""
    with call.output.progress("import") as progress:
        result = call.client.import_buckets(
            call.options["BACKUP"], call.options["SCOPE"], force=call.options["--force"],
            report=functools.partial(_show, call), progress=progress,
        )
    _summarize(call, result)
    if result.ignored_lines:
        call.output.finding(f"ignored {plural(result.ignored_lines, 'line')} after the last checkpoint")
    if failed := result.skipped + result.missing:
        call.output.finding(f"{plural(failed, 'row')} could not be imported; fix the cause, and import again")
    if result.kept_settings:
        call.output.finding(
            f"the settings of {plural(result.kept_settings, 'bucket')} were not restored: policies, encryption or "
            "lifecycle rules may differ from the backup's; set them with an S3 client, or import with --force"
        )
    return int(bool(failed or result.kept_settings))


def ledger(call: Invocation) -> int:
    """Run a `ledger` subcommand: manage conflicts, transfer leadership, or accept a loss of metadata."""
    options, report = call.options, functools.partial(_show, call)
    scope, history = options["SCOPE"], options["--history"]
    if options["transfer-leader"]:
        leader = call.client.transfer_leader(options["NODE"])
        call.output.result(jsonable(leader), f"{leader.name} is the leader")
    elif options["accept-loss"]:
        accepted = call.client.accept_loss()
        text = "buckets are open again, and blocks that no object refers to will be collected"
        call.output.result({"accepted": accepted}, text if accepted else "no metadata is lost; nothing was changed")
    elif options["discard"]:
        _summarize(call, call.client.discard_conflicts(scope, history=history, report=report))
    elif options["restore"]:
        result = call.client.restore_conflicts(scope, history=history, force=options["--force"], report=report)
        _summarize(call, result)
        if remaining := result.kept + result.skipped + result.missing:
            call.output.finding(f"{plural(remaining, 'conflict')} not restored; p2pfs-cli ledger conflicts lists them")
            return 1
    else:
        _list_conflicts(call, scope, history)
    return 0


def _list_conflicts(call: Invocation, scope: str | None, history: str | None) -> None:
    call.output.rows(
        (jsonable(conflict), "  ".join((
            conflict.history, f"{conflict.change:13}", f"{conflict.kind:7}", f"{utc_date(conflict.written):20}",
            conflict.cid or "-", _versioned_name(conflict.name, conflict.version_id),
        )))
        for conflict in call.client.conflicts(scope, history=history)
    )


def _versioned_name(name: str, version_id: str) -> str:
    return name if version_id in ("", "null") else f"{name} (version {version_id})"


def _show(call: Invocation, row: RowResult) -> None:
    """Print a row that needs attention. That includes a restored access key, which may have been removed on purpose."""
    is_routine = row.outcome == "unchanged" or (row.outcome == "restored" and row.kind != "key")
    if row.reason or not is_routine:
        name = f"access key {row.name}" if row.kind == "key" else _versioned_name(row.name, row.version_id)
        call.output.rows([(jsonable(row), f"{row.outcome}  {name}{': ' if row.reason else ''}{row.reason}")])


def _summarize(call: Invocation, result: Merged) -> None:
    counts = [f"{getattr(result, outcome)} {outcome}" for outcome in OUTCOMES if getattr(result, outcome)]
    call.output.result(jsonable(result), ", ".join(counts) or "nothing to do")
    if result.displaced:
        call.output.finding(
            f"what was replaced or removed is kept as {plural(result.displaced, 'conflict')}; after checking the "
            f"result, run: p2pfs-cli ledger discard --history={result.displaced_history}"
        )


def recovery_kit(call: Invocation) -> int:
    """Write the kit. Exits with 1 if it lacks a master key."""
    if call.options["FILE"] == "-":
        raise errors.UsageError("a recovery kit does not go through a pipe: name a file; --passphrase encrypts it")
    encrypt = call.options["--passphrase"] or call.options["--passphrase-file"] is not None
    kit = call.client.write_recovery_kit(call.options["FILE"], encrypt=encrypt)
    form = "under your passphrase" if encrypt else "not encrypted"
    call.output.result(jsonable(kit), f"{kit.path}: {', '.join(['the configuration', *kit.contents])}; {form}")
    call.output.remark("keep it on another machine; `p2pfs-node restore DISK...` asks for it")
    if kit.missing:
        call.output.finding(f"the kit lacks the master key {', '.join(kit.missing)}, which no reachable member has")
    return int(bool(kit.missing))
