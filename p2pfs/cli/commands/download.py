"""Implements the commands that read content: `get`, `cat`, `export` and `diff`."""

import collections
import contextlib
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
lazy import ctypes

from p2pfs import errors
from p2pfs.base.terminal import printable
from p2pfs.buckets.names import SCHEME, is_folder_name
from p2pfs.cli.commands.upload import SKIPPED_EXIT, report_skipped
from p2pfs.cli.invocation import Invocation, jsonable, plural, size
from p2pfs.cli.output import one_line, print_stderr
from p2pfs.client.answers import Updated
from p2pfs.client.share import is_share_link
lazy from p2pfs.client.answers import FetchedObjects
lazy from p2pfs.client.api.diff import is_local
lazy from p2pfs.client.download.special_files import own_descriptor, write_all
lazy from p2pfs.client.tally import Transferred
lazy from p2pfs.formats.ipld.tree_change import Change
lazy from p2pfs.local.file_selection import SkippedEntry

STDOUT = "-"
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
ACTIONS = {
    "added": "create", "changed": "replace", "removed": "delete", "attributes": "attributes", "renamed": "rename",
}
"""The word that `get --update --dry-run` prints for each kind of change."""


def get(call: Invocation) -> int:
    """Download a file or directory, or write a file to standard output."""
    target = chosen_target(call)
    if call.options["--like"] and (is_stdout(target) or _is_bucket_folder(call)):
        raise errors.UsageError("--like is for a single file that is saved under a name")
    if call.ref.endswith("/") and not is_share_link(call.ref) and call.client.is_folder(call.ref):
        return _get_names(call, target)
    if call.options["--update"]:
        return update(call, target)
    if bad_option := next((option for option in ("--delete", "--dry-run") if call.options[option]), None):
        raise errors.UsageError(f"{bad_option} requires --update")
    if is_stdout(target):
        write_file(call)
        return 0
    if is_share_link(call.ref):
        return _get_shared(call, target)
    if _is_bucket_folder(call):
        return _get_folder(call, target)
    summaries: list[Transferred] = []
    with _reporting_private(call) as on_assumed, call.output.progress(call.redacted_ref) as progress:
        path = call.client.get(
            call.ref, target, force=call.options["--force"], use_umask=call.options["--use-umask"], progress=progress,
            on_assumed_private=on_assumed, like=call.options["--like"], on_summary=summaries.append,
        )
    counts = jsonable(summaries[0]) if summaries else {}  # a pipe or device has none
    call.output.result({"ref": call.ref, "path": str(path), **counts}, str(path))
    for summary in summaries:
        _report_transfer(call, str(path), summary)
    return 0


def update(call: Invocation, target: str | None) -> int:
    """Update a directory or file, and count the new, changed, unchanged, deleted and kept files and links."""
    dry_run = call.options["--dry-run"]
    if is_stdout(target):
        raise errors.UsageError("--update synchronizes a directory or file; it cannot be used with standard output")
    if call.options["--force"] and not call.options["--delete"]:
        raise errors.UsageError("--update replaces files anyway; it takes --force only with --delete")
    if _is_bucket_folder(call):
        return _get_folder(call, target)
    with _reporting_private(call) as on_assumed, call.output.progress(call.redacted_ref) as progress:
        result = call.client.get(
            call.ref, target, update=True, delete=call.options["--delete"], dry_run=dry_run, progress=progress,
            force=call.options["--force"], use_umask=call.options["--use-umask"], on_assumed_private=on_assumed,
            like=call.options["--like"],
        )
    _report_update(call, result)
    return 0 if _report_left_out(call, result.path, result.left_out) else SKIPPED_EXIT


@contextlib.contextmanager
def _reporting_private(call: Invocation) -> Iterator[Callable[[], None]]:
    """Yield the function by which a get tells that it takes a file as private. Say so once, below the progress bar."""
    assumed: set[str] = set()
    try:
        yield partial(assumed.add, call.redacted_ref)
    finally:
        for ref in assumed:
            call.output.finding(f"{ref} records no modes, so new files are private unless you give --use-umask")


def _report_left_out(call: Invocation, path: str, left_out: list[SkippedEntry]) -> bool:
    """Like `report_skipped`, but also count what --delete has spared."""
    if count := sum(entry.kind == "excluded" for entry in left_out):
        entries = "file or directory that" if count == 1 else "files or directories that"
        call.output.remark(f"{path}: did not delete {count} {entries} a store leaves out; --json lists them")
    return report_skipped(call, path, left_out)


def _get_shared(call: Invocation, target: str | None) -> int:
    """Download from a share link, and report what cannot be a file."""
    left_out: list[SkippedEntry] = []
    summaries: list[Transferred] = []
    with call.output.progress(call.redacted_ref) as progress:
        path = str(call.client.get(
            call.ref, target, force=call.options["--force"], use_umask=call.options["--use-umask"], progress=progress,
            on_left_out=left_out.append, on_summary=summaries.append,
        ))
    counts = jsonable(summaries[0]) if summaries else {}
    call.output.result({"ref": call.redacted_ref, "path": path, "left_out": jsonable(left_out), **counts}, path)
    for summary in summaries:
        _report_transfer(call, path, summary)
    return 0 if report_skipped(call, path, left_out) else SKIPPED_EXIT


def _get_names(call: Invocation, target: str | None) -> int:
    """Download or update a folder of names."""
    options = call.options
    if is_stdout(target) or any(options[it] for it in ("--delete", "--dry-run", "--force", "--like")):
        raise errors.UsageError(f"{call.ref} is a folder of names, for which get takes only --update and --use-umask")
    result = call.client.get_folder(call.ref, target, update=options["--update"], use_umask=options["--use-umask"])
    _report_update(call, result)
    return 0 if report_skipped(call, result.path, result.left_out) else SKIPPED_EXIT


def _is_bucket_folder(call: Invocation) -> bool:
    return call.ref.startswith(SCHEME) and is_folder_name(call.ref) and call.client.is_in_bucket(call.ref)


def _get_folder(call: Invocation, target: str | None) -> int:
    """Download or update a folder of a bucket, and report the objects that cannot be files."""
    options = call.options
    with call.output.progress(call.ref) as progress:
        result = call.client.get_objects(
            call.ref, target, update=options["--update"], delete=options["--delete"], dry_run=options["--dry-run"],
            progress=progress, force=options["--force"], use_umask=options["--use-umask"],
        )
    if options["--update"]:
        _report_update(call, result)
    else:
        call.output.result({"ref": call.ref, **jsonable(result)}, result.path)
        _report_transfer(call, result.path, result)
    if result.folder_markers:
        call.output.remark(f"{call.ref}: {plural(result.folder_markers, 'folder marker')} taken as directories")
    return 0 if _report_left_out(call, call.ref, result.left_out) else SKIPPED_EXIT


def _report_update(call: Invocation, result: Updated | FetchedObjects) -> None:
    dry_run = call.options["--dry-run"]
    if not call.output.is_json:
        list_changes(call, result.changes or [])
    text = f"{result.new} new, {result.changed} changed, {result.same} the same, "
    text += f"{result.deleted} deleted, {result.kept} kept"
    call.output.result(
        {"ref": call.redacted_ref if is_share_link(call.ref) else call.ref, **jsonable(result), "dry_run": dry_run},
        f"{result.path}: {text}{' (dry run)' if dry_run else ''}"
    )
    if not dry_run:
        _report_transfer(call, result.path, result)


def _report_transfer(call: Invocation, path: str, result: Transferred | Updated | FetchedObjects) -> None:
    call.output.remark(f"{path}: {size(result.fetched_bytes)} fetched, {size(result.reused_bytes)} reused")


def list_changes(call: Invocation, changes: Iterable[Change]) -> None:
    """Name what a dry run would do. Scripts read the counts from a pipe, so the names then go to standard error."""
    lines = (change_line(change, ACTIONS[change.change]) for change in changes)
    if sys.stdout.isatty():
        call.output.rows(({}, line) for line in lines)
    elif not call.options["--quiet"]:
        for line in lines:
            print_stderr(one_line(printable(line)))


def chosen_target(call: Invocation) -> str | None:
    """Return the destination, given by -o or as the last argument.

    `HEX64 NAME` is treated as output of sha256sum, unless HEX64 is the name of a pin.
    """
    target: str | None = call.options["TARGET"]
    output: str | None = call.options["--output"]
    if target is None:
        return output
    if output is not None:
        raise errors.UsageError(f"{target} and --output={output} both name the destination; give only one")
    if re.fullmatch("[0-9a-fA-F]{64}", call.ref):
        try:
            call.client.stat(call.ref)
        except (errors.NotFound, errors.Unavailable, errors.BadCid):
            call.ref = f"sha256:{call.ref.lower()}"
    return target


def cat(call: Invocation) -> int:
    """Write a file, or a range of it, to standard output."""
    offset, length = call.size("--offset"), call.size("--length")
    write_file(call, offset or 0, length)
    return 0


def mount(call: Invocation) -> int:
    """Serve a mount until it is unmounted or a signal arrives."""
    path, client = call.options["DIR"], call.client
    client.timeout_s = call.duration("--timeout")

    def announce() -> None:
        call.output.result({"mounted": path}, f"mounted at {path}; Ctrl-C or `fusermount3 -u` ends it")
        sys.stdout.flush()

    _share_one_heap()
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, _interrupt_once)
    with contextlib.suppress(KeyboardInterrupt):
        client.mount(
            path, call.ref if call.options["REF"] else None, allow_other=call.options["--allow-other"],
            cache_bytes=call.size("--cache"), on_ready=announce, on_error=call.output.finding,
        )
    return 0


def _interrupt_once(*_: object) -> None:
    """Ignore further signals, as fusermount then does: systemd also signals the processes that start while it stops."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _share_one_heap() -> None:
    """glibc gives each thread a heap, each of which would keep the memory of the blocks that it once fetched."""
    m_arena_max = -8
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(m_arena_max, 1)


def write_file(call: Invocation, offset: int = 0, length: int | None = None) -> None:
    """Write a file to standard output. For other types, raises UsageError with the command to use instead."""
    try:
        write_chunks(call.client.read(call.ref, offset, length))
    except errors.UsageError:
        if is_share_link(call.ref):
            raise
        kind = call.client.stat(call.ref).type
        if kind == "file":
            raise
        hint = f", or name a file inside it: {call.redacted_ref.rstrip('/')}/NAME" if kind == "directory" else ""
        raise errors.UsageError(
            f"{call.redacted_ref} is a {kind}; cat and -o - take files only; get it with -o PATH{hint}"
        ) from None


def write_chunks(chunks: Iterable[bytes]) -> None:
    """Write to standard output without buffering, because the pieces are already large."""
    with open(sys.stdout.fileno(), "wb", buffering=0, closefd=False) as stdout:
        write_all(stdout, chunks)


def is_stdout(target: str | None) -> bool:
    """Report whether the target is `-` or a path like /dev/stdout. No result line may follow the data then."""
    return target == STDOUT or (target is not None and own_descriptor(target) == sys.stdout.fileno())


def export_car(call: Invocation) -> int:
    """Export a CAR file, which appears complete or not at all. With `-`, stream it to standard output."""
    target = call.options["--output"]
    warn = partial(call.output.finding, f"warning: {call.redacted_ref} has SSE-C, so the CAR holds its ciphertext")
    with _reporting_private(call) as on_assumed, call.output.progress(call.redacted_ref) as progress:
        export = partial(call.client.export_car, call.ref, progress=progress, on_ciphertext=warn)
        if is_stdout(target):
            with open(sys.stdout.fileno(), "wb", closefd=False) as stdout:
                export(stdout)
            return 0
        blocks = export(
            target, force=call.options["--force"], use_umask=call.options["--use-umask"], on_assumed_private=on_assumed
        )
    call.output.result({"ref": call.ref, "path": target, "blocks": blocks}, target)
    return 0


# --- diff ----------------------------------------------------------------------------------------------
# Implements `diff`, which lists the differences between two versions, or a version and a local path.

def diff(call: Invocation) -> int:
    """Print one line for each difference. Like diff(1), return 1 if there is any."""
    old, new = _sides(call)
    changes = call.client.diff(old, new, exclude=call.options["--exclude"], exclude_from=call.options["--exclude-from"])
    counts: collections.Counter[str] = collections.Counter()

    def rows() -> Iterator[tuple[dict[str, object], str]]:
        for change in changes:
            counts[change.change] += 1
            yield jsonable(change), change_line(change)

    call.output.rows(rows())
    call.output.remark(", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "no differences")
    return 1 if counts else 0


def change_line(change: Change, word: str | None = None) -> str:
    """Format a change as `WORD  PATH`, with a slash after a directory."""
    return f"{word or change.change:<10}  {change.path}{'/' * (change.type == 'directory')}"


def _sides(call: Invocation) -> list[str]:
    """Return the two arguments, with `./` before one that is a local path and no REF."""
    sides = [call.read_ref(call.options[name]) for name in ("OLD", "NEW")]
    for number in (1, 0):
        side = sides[number]
        if any(map(is_local, sides)) or not os.path.lexists(side):
            continue
        # `diff photos photos` can only mean the stored directory and the local one.
        if os.path.normpath(side) == os.path.normpath(sides[1 - number]) or not call.client.exists(side):
            sides[number] = f"./{side}"
    if not any(map(is_local, sides)):
        for side in filter(os.path.lexists, sides):
            call.output.finding(f"{side} means what is stored under this name; write ./{side} for the local one")
    return sides
