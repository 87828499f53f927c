"""Implements the upload commands `store` and `import`, and `id`, which only computes a CID."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from p2pfs import errors
from p2pfs.cli.context import Call, counted, number, plain, size
from p2pfs.cli.output import mentions

if TYPE_CHECKING:
    from p2pfs.core.file_selection import LeftOut

STDIN = "-"
LEFT_OUT_EXIT = 10
NAMED = 20
"""Maximum number of skipped entries in text output."""


def store(call: Call) -> int:
    """Store each PATH separately, continuing with the others if one fails."""
    name, paths = call.options["--name"], call.options["PATH"]
    if name is not None and len(paths) > 1:
        raise errors.UsageError("--name cannot be used with several PATHs")
    replicas = call.count("--replicas")
    preserve = True if call.options["--preserve"] else False if call.options["--no-preserve"] else None
    tell_namesakes(call, paths)
    is_whole, lost = True, set[str]()

    def one(path: str) -> None:
        nonlocal is_whole
        with call.output.progress(path) as progress, opened(path) as source, resumable(call, path):
            stored = call.client.store(
                source, name=name, replicas=replicas, chunker=call.options["--chunker"], hash=call.options["--hash"],
                dry_run=call.options["--dry-run"], encrypt=call.encrypt, progress=progress,
                strict=bool(call.options["--strict"]), preserve=preserve, keep=call.count("--keep"),
                expires_s=call.duration("--expires"), sha256=not call.options["--no-sha256"], **left_out(call),
            )
        call.output.result({**plain(stored), "path": path}, f"{stored.link or stored.cid}  {path}")
        where = f"{stored.replicas} replicas on {', '.join(stored.nodes)}" if stored.nodes else "nothing was stored"
        new = f"{stored.new_blocks} of them new ({size(stored.new_bytes)})"
        call.output.remark(f"{path}: {stored.blocks} blocks, {new}; {where}")
        is_whole &= tell_missed(call, path, stored.left_out)
        lost.update(stored.lost)

    code = for_each(call, paths, one)
    if lost:
        what = " or ".join(sorted(lost))
        how = "this is preserved only inside a directory" if preserve else "--preserve keeps it"
        call.output.remark(f"some files are {what}, which they will not be when you get them back; {how}")
    return code or (0 if is_whole else LEFT_OUT_EXIT)


@contextlib.contextmanager
def resumable(call: Call, path: str) -> Iterator[None]:
    """On Ctrl-C, note that the store can be resumed. Encrypted ones cannot, because each gets a new key."""
    try:
        yield
    except KeyboardInterrupt as error:
        if path != STDIN and not call.encrypt:
            error.add_note(f"{path}: run the same command again to resume")
        raise


def tell_namesakes(call: Call, paths: list[str]) -> None:
    """Warn if several PATHs get the same name and so become versions of each other. Raises UsageError with --keep."""
    from p2pfs.tree import own_name

    by_name: dict[str, dict[str, str]] = {}
    for path in paths if len(paths) > 1 and not call.encrypt else ():
        with contextlib.suppress(errors.NotFound, OSError):  # the store itself reports these
            by_name.setdefault(os.fsdecode(own_name(os.fsencode(path))), {})[os.path.realpath(path)] = path
    for name, alike in by_name.items():
        if len(alike) > 1:
            says = f"{' and '.join(alike.values())} get the same name, {name}"
            if call.options["--keep"] is not None:
                raise errors.UsageError(f"{says}, and --keep would remove one for the other; store each with a --name")
            call.output.finding(f"{says}: it refers to the last of them; to keep them apart, store each with a --name")


def tell_missed(call: Call, path: str, left_out: list[LeftOut]) -> bool:
    """Report skipped and changed entries. Returns True if there are none other than special files."""
    wanted = [one for one in left_out if one.kind != "special"]
    for one in wanted[:NAMED]:
        call.output.finding(one.reason)
    if len(wanted) > NAMED:
        call.output.finding(f"{path}: {counted(len(wanted) - NAMED, 'more like this')}; --json lists all")
    if special := len(left_out) - len(wanted):
        call.output.remark(f"{path}: left out {counted(special, 'socket, FIFO or device')}")
    if wanted:
        changed = sum(one.kind == "changed" for one in wanted)
        also = f", and {changed} that changed meanwhile" if changed else ""
        call.output.finding(f"{path}: done, with {len(wanted) - changed} left out{also}")
    return not wanted


@contextlib.contextmanager
def opened(path: str) -> Iterator[str | io.FileIO]:
    """Yield the path unchanged, or for `-` standard input, unbuffered so that nothing is read ahead."""
    if path != STDIN:
        yield path
        return
    if sys.stdin is None:
        raise errors.UsageError("standard input is closed, and - reads it; give it a file or a pipe")
    from p2pfs.client.local_files import local_errors

    with io.FileIO(sys.stdin.fileno(), closefd=False) as stdin, local_errors("standard input"):
        yield stdin


def left_out(call: Call) -> dict[str, Any]:
    """Return the exclusion options as keyword arguments for `Client.store` and `exclude.choose`."""
    return {
        "exclude": call.options["--exclude"] or (), "exclude_from": call.options["--exclude-from"] or (),
        "one_file_system": bool(call.options["--one-file-system"]),
    }


def for_each(call: Call, paths: list[str], one: Callable[[str], None]) -> int:
    """Call `one` for every path, continuing after errors, and return the highest exit code."""
    worst = 0
    for path in paths:
        try:
            with call.in_time():
                one(path)
        except errors.P2pfsError as error:
            is_named = len(paths) == 1 or mentions(error, path)
            call.output.error(error if is_named else type(error)(f"{path}: {error}"))
            worst = max(worst, error.exit_code)
    return worst


def import_car(call: Call) -> int:
    """Import a CAR file and print its roots."""
    path = call.options["FILE"]
    with call.output.progress(path) as progress, opened(path) as source:
        imported = call.client.import_car(
            source, name=call.options["--name"], replicas=call.count("--replicas"), progress=progress
        )
    if call.output.is_json:
        call.output.result(plain(imported), "")
    else:
        call.output.rows((plain(root), f"{root.cid}  {number(root.size)}  {root.name}") for root in imported.roots)
    for root in imported.roots:
        if not root.pinned:
            call.output.remark(f"{root.cid}: not pinned, the CAR holds only part of it")
    return 0


def id_(call: Call) -> int:
    """Compute and print CIDs locally, without a node."""
    from p2pfs.client.upload.exclude import choose
    from p2pfs.core.ipld.profile import profile
    from p2pfs.identify import identify

    chosen = {key: call.options[f"--{key}"] for key in ("chunker", "hash") if call.options[f"--{key}"] is not None}
    cut = profile(**chosen)

    is_whole = True

    def one(path: str) -> None:
        nonlocal is_whole
        with opened(path) as source:
            choice = choose(source, strict=False, **left_out(call))
            found = identify(source, cut, choice=choice)
        call.output.result({"cid": str(found.cid), "size": found.size, "path": path}, f"{found.cid}  {path}")
        is_whole &= tell_missed(call, path, choice.left_out)

    return for_each(call, call.options["PATH"], one) or (0 if is_whole else LEFT_OUT_EXIT)
