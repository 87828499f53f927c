"""Implements the commands for stored names: `stat`, `df`, `explain`, `rm` and `restore`. See `ls_command` for `ls`."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pfs import errors
from p2pfs.cli.context import Call, counted, number, plain, size, sized
from p2pfs.cli.ls_command import date
from p2pfs.cli.ls_command import ls as ls
from p2pfs.cli.output import mentions, one_line
from p2pfs.crypt import without_key

if TYPE_CHECKING:
    from p2pfs.client.answers import Removed


def stat(call: Call) -> int:
    """Print the details of each REF, one field per line."""
    def one(ref: str) -> None:
        found = call.client.stat(ref)
        lines = [
            ("cid", str(found.cid)), ("type", found.type),
            ("size", sized(found.size if found.total_size is None else found.total_size)),
            ("stored", date(found.created)), ("expires", date(found.expires)),
            ("changed", date(None if found.mtime is None else found.mtime[0])),
            ("mode", "-" if found.mode is None else f"{found.mode & 0o7777:04o}"),
            ("blocks", f"{found.blocks}, {sized(found.bytes)}"), ("entries", number(found.entries)),
            ("target", one_line(found.target or "-")), ("sha256", found.sha256 or "-"),
            ("pins", ", ".join(name or "(no name)" for name in found.pins) or "none"),
        ]
        text = "\n".join(f"{title:<9}{text}" for title, text in lines if text != "-")
        call.output.result(plain(found), text + "\n" * (len(call.refs) > 1))

    return each(call, one)


def df(call: Call) -> int:
    """Print the disk usage of each node, then a summary for the cluster."""
    room = call.client.room()
    if call.output.is_json:
        call.output.result(plain(room), "")
        return 0
    call.output.table(("NODE", "STATE", "USED", "FREE", "OF REMOVED FILES"), (
        ({}, (one.name, one.state, size(one.used), size(one.free), size(one.held))) for one in room.members
    ))
    copies = "1 replica" if room.copies == 1 else f"{room.copies} replicas"
    text = f"{size(room.used)} used, {size(room.free)} free: enough for {size(room.fits)} more with {copies}"
    if room.shortage:
        text += f"\n{room.shortage}"
    if room.until is not None:
        text += f"\nremoved files hold {size(room.held)} until {date(room.until)}"
    call.output.result({}, text)
    return 0


def explain(call: Call) -> int:
    """Print a line for each block, then the totals. Exits with 1 if a block is under-replicated."""
    explained = call.client.explain(call.ref)
    call.output.rows(
        (
            plain(block),
            f"{block.cid!s:<59}  {block.kind:<6}  {number(block.bytes):>8}  on "
            + (", ".join(block.holders) or "nobody")
            + (f"; {block.missing} missing, owners {', '.join(block.owners)}" if block.missing else ""),
        )
        for block in explained
    )
    end = explained.end
    away = f"; did not answer: {', '.join(end.unreachable)}" if end.unreachable else ""
    call.output.result(
        plain(end),
        f"{end.blocks} blocks, {sized(end.bytes)}: {end.wanted} replicas wanted, each block has at least {end.fewest}; "
        f"{end.below_wanted} blocks under-replicated, {end.lost} lost; {end.asked} members asked{away}\n{end.advice}",
    )
    return 1 if end.below_wanted or end.lost else 0


def remove(call: Call) -> int:
    """Remove pins, and print which were removed and until when they can be restored."""
    from p2pfs.client.api.names import is_pattern

    is_dry, keep_last = call.options["--dry-run"], call.count("--keep-last") or 0
    older_than_s = call.duration("--older-than") or 0.0
    are_gone = not (keep_last or older_than_s)

    def one(ref: str) -> None:
        removed = call.client.remove(
            ref, keep_last=keep_last, older_than_s=older_than_s, dry_run=is_dry, patterns=True
        )
        call.output.rows(
            ({name: value for name, value in plain(row).items() if value is not None}, f"{row.cid}  {row.name}")
            for row in removed
        )
        call.output.remark(_what_went(removed, is_dry, ref if are_gone and is_pattern(ref) else None))

    return each(call, one)


def _what_went(removed: list[Removed], is_dry: bool, pattern: str | None) -> str:
    """Summarize a removal. `pattern` restores all the names at once, or is None if no pattern does."""
    if not removed:
        return "nothing to remove"
    names = {row.name for row in removed}
    ref = (removed[0].name or str(removed[0].cid)) if len(names) == 1 else pattern or "NAME"
    what = counted(len(removed), "version") + (f" of {counted(len(names), 'name')}" if len(names) > 1 else "")
    until = removed[0].until
    if is_dry or until is None:
        return f"{what} would be removed" if is_dry else f"{what} removed"
    them = "it" if len(removed) == 1 else "them"
    order = ", the newest of each name" if pattern and len(names) > 1 else ", the newest first"
    order = "" if len(removed) == len(names) else order
    return f"{what} removed; until {date(until)} this brings {them} back{order}: p2pfs-cli restore {shlex.quote(ref)}"


def restore(call: Call) -> int:
    """Restore removed pins and print them. A dry run only prints them."""
    is_dry = call.options["--dry-run"]

    def one(ref: str) -> None:
        restored = call.client.restore(ref, dry_run=is_dry, patterns=True)
        call.output.rows((plain(row), f"{row.cid}  {row.name}") for row in restored)
        if is_dry:
            call.output.remark(f"{counted(len(restored), 'version')} would be restored")

    return each(call, one)


def each(call: Call, one: Callable[[str], None]) -> int:
    """Call `one` for every REF, continuing after errors, and return the highest exit code."""
    if len(call.refs) == 1:
        one(call.ref)
        return 0
    worst = 0
    for ref in call.refs:
        try:
            with call.in_time():
                one(ref)
        except errors.P2pfsError as error:
            shown = without_key(ref)
            call.output.error(error if mentions(error, shown) else type(error)(f"{shown}: {error}"))
            worst = max(worst, error.exit_code)
    return worst
