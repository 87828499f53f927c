"""Implements the backup and recovery commands: `s3 export`, `s3 import` and `ledger`."""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING

from p2pfs.cli.context import Call, counted, plain, size

if TYPE_CHECKING:
    from p2pfs.client.backup.results import Merged, RowResult


def export_buckets(call: Call) -> int:
    """Back up all buckets. Exits with 1 if the backup is incomplete."""
    with call.output.progress("export") as progress:
        done = call.client.export_buckets(
            call.options["BACKUP"], content=not call.options["--metadata-only"], keep=call.count("--keep"),
            verify=call.options["--verify"], report=functools.partial(_show, call), progress=progress,
        )
    text = (
        f"{done.path}: {counted(done.buckets, 'bucket')}, {counted(done.access_keys, 'access key')}, "
        f"{counted(done.objects, 'object')}, {counted(done.versions, 'earlier version')}; {size(done.new_bytes)} copied"
    )
    if done.removed_exports or done.removed_bytes:
        text += f"; {counted(done.removed_exports, 'earlier export')} and {size(done.removed_bytes)} removed"
    call.output.result(plain(done), text)
    if done.missing:
        call.output.finding(f"the backup is missing the content of {counted(done.missing, 'object')}")
    for warning in done.warnings:
        call.output.finding(warning)
    return int(bool(done.missing or done.warnings))


def import_buckets(call: Call) -> int:
    """Import a backup. Exits with 1 if a row could not be written; newer data in the cluster is not a failure."""
    with call.output.progress("import") as progress:
        done = call.client.import_buckets(
            call.options["BACKUP"], call.options["SCOPE"], force=call.options["--force"],
            report=functools.partial(_show, call), progress=progress,
        )
    _summarize(call, done)
    if done.ignored_lines:
        call.output.finding(f"ignored {counted(done.ignored_lines, 'line')} after the last checkpoint")
    if failed := done.skipped + done.missing:
        call.output.finding(f"{counted(failed, 'row')} could not be imported; fix the cause, and import again")
    return int(bool(failed))


def ledger(call: Call) -> int:
    """Run a `ledger` subcommand: manage conflicts, transfer leadership, or accept a loss of metadata."""
    options, report = call.options, functools.partial(_show, call)
    scope, history = options["SCOPE"], options["--history"]
    if options["transfer-leader"]:
        leader = call.client.transfer_leader(options["NODE"])
        call.output.result(plain(leader), f"{leader.name} is the leader")
    elif options["accept-loss"]:
        accepted = call.client.accept_loss()
        text = "buckets are open again, and blocks that no object refers to will be collected"
        call.output.result({"accepted": accepted}, text if accepted else "no metadata is lost; nothing was changed")
    elif options["discard"]:
        _summarize(call, call.client.discard_conflicts(scope, history=history, report=report))
    elif options["restore"]:
        done = call.client.restore_conflicts(scope, history=history, force=options["--force"], report=report)
        _summarize(call, done)
        if left := done.kept + done.skipped + done.missing:
            call.output.finding(f"{counted(left, 'conflict')} not restored; p2pfs-cli ledger conflicts lists them")
            return 1
    else:
        _list_conflicts(call, scope, history)
    return 0


def _list_conflicts(call: Call, scope: str | None, history: str | None) -> None:
    def date(seconds: float | None) -> str:
        return "-" if seconds is None else time.strftime("%FT%TZ", time.gmtime(seconds))

    call.output.rows(
        (plain(it), "  ".join((
            it.history, f"{it.change:13}", f"{it.kind:7}", f"{date(it.written):20}", it.cid or "-",
            _named(it.name, it.version_id),
        )))
        for it in call.client.conflicts(scope, history=history)
    )


def _named(name: str, version_id: str) -> str:
    return name if version_id in ("", "null") else f"{name} (version {version_id})"


def _show(call: Call, row: RowResult) -> None:
    """Print a row that needs attention. That includes a restored access key, which may have been removed on purpose."""
    is_routine = row.outcome == "unchanged" or (row.outcome == "restored" and row.kind != "key")
    if row.reason or not is_routine:
        name = f"access key {row.name}" if row.kind == "key" else _named(row.name, row.version_id)
        call.output.rows([(plain(row), f"{row.outcome}  {name}{': ' if row.reason else ''}{row.reason}")])


def _summarize(call: Call, done: Merged) -> None:
    from p2pfs.core.restore import OUTCOMES

    counts = [f"{getattr(done, outcome)} {outcome}" for outcome in OUTCOMES if getattr(done, outcome)]
    call.output.result(plain(done), ", ".join(counts) or "nothing to do")
    if done.displaced:
        call.output.finding(
            f"what was replaced or removed is kept as {counted(done.displaced, 'conflict')}; after checking the "
            f"result, run: p2pfs-cli ledger discard --history={done.displaced_history}"
        )
