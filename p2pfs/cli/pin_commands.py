"""Implements the commands for stored names: `stat`, `df`, `explain`, `rm` and `restore`. See `ls_command` for `ls`."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.disk_commands import disk_space
from p2pfs.cli.invocation import Invocation, exact_bytes, jsonable, number, plural, size
from p2pfs.cli.ls_command import date
from p2pfs.cli.ls_command import ls as ls
from p2pfs.cli.output import mentions, one_line
from p2pfs.crypt import without_key

if TYPE_CHECKING:
    from p2pfs.client.answers import Removed


def stat(call: Invocation) -> int:
    """Print the details of each REF, one field per line."""
    def stat_ref(ref: str) -> None:
        info = call.client.stat(ref)
        lines = [
            ("cid", str(info.cid)), ("type", info.type),
            ("size", exact_bytes(info.size if info.total_size is None else info.total_size)),
            ("stored", date(info.created)), ("expires", date(info.expires)),
            ("changed", date(None if info.mtime is None else info.mtime[0])),
            ("mode", "-" if info.mode is None else f"{info.mode & 0o7777:04o}"),
            ("blocks", f"{info.blocks}, {exact_bytes(info.bytes)}"), ("entries", number(info.entries)),
            ("target", one_line(info.target or "-")), ("sha256", info.sha256 or "-"),
            ("pins", ", ".join(name or "(no name)" for name in info.pins) or "none"),
        ]
        text = "\n".join(f"{title:<9}{text}" for title, text in lines if text != "-")
        call.output.result(jsonable(info), text + "\n" * (len(call.refs) > 1))

    return for_each_ref(call, stat_ref)


def df(call: Invocation) -> int:
    """Print the disk usage of each node, then a summary for the cluster."""
    space = call.client.room()
    if call.output.is_json:
        call.output.result(jsonable(space), "")
        return 0
    call.output.table(("NODE", "STATE", "USED", "FREE", "OF REMOVED FILES"), (
        ({}, (member.name, member.state, size(member.used), size(member.free), size(member.held)))
        for member in space.members
    ))
    if space.disks:
        print()
        call.output.table(("NODE", "DISK", "STATE", "USED", "FREE"), (
            ({}, (disk.node, disk.path, disk.state, *disk_space(disk))) for disk in space.disks
        ))
    replicas_text = "1 replica" if space.copies == 1 else f"{space.copies} replicas"
    text = f"{size(space.used)} used, {size(space.free)} free: enough for {size(space.fits)} more with {replicas_text}"
    if space.shortage:
        text += f"\n{space.shortage}"
    if space.until is not None:
        text += f"\nremoved files hold {size(space.held)} until {date(space.until)}"
    call.output.result({}, text)
    return 0


def explain(call: Invocation) -> int:
    """Print a line for each block, then the totals. Exits with 1 if a block is under-replicated."""
    explained = call.client.explain(call.ref)
    call.output.rows(
        (
            jsonable(block),
            f"{block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on "
            + (", ".join(block.holders) or "nobody")
            + (f"; {block.missing} missing, owners {', '.join(block.owners)}" if block.missing else ""),
        )
        for block in explained
    )
    end = explained.end
    silent_note = f"; did not answer: {', '.join(end.unreachable)}" if end.unreachable else ""
    call.output.result(
        jsonable(end),
        f"{end.blocks} blocks, {exact_bytes(end.bytes)}: {end.wanted} replicas wanted, each block has at least "
        f"{end.fewest}; "
        f"{end.below_wanted} blocks under-replicated, {end.lost} lost; {end.asked} members "
        f"asked{silent_note}\n{end.advice}",
    )
    return 1 if end.below_wanted or end.lost else 0


def remove(call: Invocation) -> int:
    """Remove pins, and print which were removed and until when they can be restored."""
    from p2pfs.client.api.list_and_remove import is_pattern

    dry_run, keep_last = call.options["--dry-run"], call.count("--keep-last") or 0
    older_than_s = call.duration("--older-than") or 0.0
    is_all_versions = not (keep_last or older_than_s)

    def remove_ref(ref: str) -> None:
        removed = call.client.remove(
            ref, keep_last=keep_last, older_than_s=older_than_s, dry_run=dry_run, patterns=True
        )
        call.output.rows(
            ({name: value for name, value in jsonable(row).items() if value is not None}, f"{row.cid}  {row.name}")
            for row in removed
        )
        call.output.remark(_removal_summary(removed, dry_run, ref if is_all_versions and is_pattern(ref) else None))

    return for_each_ref(call, remove_ref)


def _removal_summary(removed: list[Removed], dry_run: bool, pattern: str | None) -> str:
    """Summarize a removal. `pattern` restores all the names at once, or is None if no pattern does."""
    if not removed:
        return "nothing to remove"
    names = {row.name for row in removed}
    ref = (removed[0].name or str(removed[0].cid)) if len(names) == 1 else pattern or "NAME"
    subject = plural(len(removed), "version") + (f" of {plural(len(names), 'name')}" if len(names) > 1 else "")
    until = removed[0].until
    if dry_run or until is None:
        return f"{subject} would be removed" if dry_run else f"{subject} removed"
    pronoun = "it" if len(removed) == 1 else "them"
    order = ", the newest of each name" if pattern and len(names) > 1 else ", the newest first"
    order = "" if len(removed) == len(names) else order
    command = f"p2pfs-cli restore {shlex.quote(ref)}"
    return f"{subject} removed; until {date(until)} this brings {pronoun} back{order}: {command}"


def restore(call: Invocation) -> int:
    """Restore removed pins and print them. A dry run only prints them."""
    dry_run = call.options["--dry-run"]

    def restore_ref(ref: str) -> None:
        restored = call.client.restore(ref, dry_run=dry_run, patterns=True)
        call.output.rows((jsonable(row), f"{row.cid}  {row.name}") for row in restored)
        if dry_run:
            call.output.remark(f"{plural(len(restored), 'version')} would be restored")

    return for_each_ref(call, restore_ref)


def for_each_ref(call: Invocation, action: Callable[[str], None]) -> int:
    """Call `action` for every REF, continuing after errors, and return the highest exit code."""
    if len(call.refs) == 1:
        action(call.ref)
        return 0
    exit_code = 0
    for ref in call.refs:
        try:
            with call.deadline():
                action(ref)
        except errors.P2pfsError as error:
            shown = without_key(ref)
            call.output.error(error if mentions(error, shown) else type(error)(f"{shown}: {error}"))
            exit_code = max(exit_code, error.exit_code)
    return exit_code
