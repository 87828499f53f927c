"""Implements the upload commands `store` and `import`, and `id`, which only computes a CID."""

import contextlib
import io
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from typing import Literal, TypedDict

from p2pfs import errors
from p2pfs.base.terminal import printable
from p2pfs.buckets.names import SCHEME
from p2pfs.cli.invocation import Invocation, jsonable, number, plural, size
from p2pfs.cli.output import is_stdout_discarded, one_line, print_stderr
lazy from p2pfs.client.answers import StoredObjects
lazy from p2pfs.client.part_files import local_errors
lazy from p2pfs.client.upload.exclude import build_selection
lazy from p2pfs.client.upload.receipts import Stored
lazy from p2pfs.formats.ipld.import_profile import profile
lazy from p2pfs.health.stripe_health import survival_text
lazy from p2pfs.local.compute_cid import identify
lazy from p2pfs.local.file_selection import FileSelection, SkippedEntry
lazy from p2pfs.local.tree_walk import base_name
lazy from p2pfs.pins.verbs import Imported

STDIN = "-"
SKIPPED_EXIT = 10
MAX_LISTED = 20
"""Maximum number of skipped entries in text output."""

NOT_FOR_OBJECTS = {
    "--replicas": "redundancy is a setting of the bucket", "--parity": "redundancy is a setting of the bucket",
    "--keep": "a lifecycle rule of the bucket limits versions", "--expires": "a lifecycle rule of the bucket does that",
    "--preserve": "objects have no modes and times", "--like": "the objects of a folder are sent whole",
    "--tag": "only versions of pins have such tags", "--if-version": "it is for pins", "--append": "it is for pins",
}


class Exclusions(TypedDict):
    """The arguments of `Client.store` that leave files out."""

    exclude: Sequence[str]
    exclude_from: Sequence[str]
    one_file_system: bool


def store(call: Invocation) -> int:
    """Store each PATH separately, continuing with the others if one fails."""
    name, paths = call.options["--name"], call.options["PATH"]
    if name is not None and len(paths) > 1:
        raise errors.UsageError("--name cannot be used with several PATHs")
    replicas = call.count("--replicas")
    preserve = True if call.options["--preserve"] else False if call.options["--no-preserve"] else None
    encrypt = _checked_encryption(call)
    warn_name_clashes(call, paths)
    is_complete, lost = True, set[str]()

    def store_path(path: str) -> None:
        nonlocal is_complete
        if name is not None and path != STDIN and os.path.isdir(path) and call.client.is_in_bucket(name):
            objects = _store_folder(call, path)
            report_excluded(call, path, objects)
            is_complete &= report_skipped(call, path, objects.left_out)
            return
        with (
            call.output.phases(f"{path}: comparing", path) as (on_compare, progress),
            open_source(path) as source, resumable(call, path),
            warnings.catch_warnings(action="ignore", category=UserWarning),  # `report_excluded` prints them
        ):
            stored = call.client.store(
                source, name=name, replicas=replicas, chunker=call.options["--chunker"], hash=call.options["--hash"],
                dry_run=call.options["--dry-run"], encrypt=encrypt, progress=progress,
                strict=bool(call.options["--strict"]), preserve=preserve, keep=call.count("--keep"),
                expires_s=call.age("--expires"), sha256=not call.options["--no-sha256"],
                parity=call.options["--parity"], like=call.options["--like"], rehash=bool(call.options["--rehash"]),
                on_compare=on_compare, tags=call.options["--tag"], if_version=call.options["--if-version"],
                append=bool(call.options["--append"]), **_exclusions(call),
            )
        call.output.result({**jsonable(stored), "path": path}, f"{stored.link or stored.cid}  {path}")
        _report_transfer(call, path, stored)
        _report_fallback(call, path, stored)
        report_excluded(call, path, stored)
        is_complete &= report_skipped(call, path, stored.left_out)
        lost.update(stored.lost)

    code = call.for_each(paths, store_path)
    if lost:
        kinds = " or ".join(sorted(lost))
        hint = "this is preserved only inside a directory" if preserve else "--preserve keeps it"
        call.output.remark(f"some files are {kinds}, which they will not be when you get them back; {hint}")
    return code or (0 if is_complete else SKIPPED_EXIT)


def _checked_encryption(call: Invocation) -> str | Literal[False]:
    """Return the source of the key, if any. Raises UsageError if the only copy of the key would be thrown away."""
    key_source = call.client._secrets.key_source(call.encrypt)
    if key_source == "link" and is_stdout_discarded() and not call.options["--dry-run"]:
        raise errors.UsageError(
            "nothing was stored: only its link could open this, and standard output goes to /dev/null; keep the "
            "output, give --key-file, or set key = key-file in client.ini"
        )
    return key_source or False


def _store_folder(call: Invocation, path: str) -> StoredObjects:
    """Store each file of a directory as an object of a bucket, and print how many there are."""
    options = call.options
    for option, reason in NOT_FOR_OBJECTS.items():
        if options[option] not in (None, False, []):
            raise errors.UsageError(f"{option} cannot be used with --name={SCHEME}...: {reason}")
    # The caller prints the warnings about patterns.
    with call.output.progress(path) as progress, warnings.catch_warnings(action="ignore", category=UserWarning):
        stored = call.client.store_objects(
            path, options["--name"], chunker=options["--chunker"], hash=options["--hash"], dry_run=options["--dry-run"],
            encrypt=call.encrypt, progress=progress, strict=bool(options["--strict"]), **_exclusions(call),
        )
    text = f"{stored.name}: {plural(stored.objects, 'object')}, {size(stored.size)}"
    if stored.empty_directories:
        text += f"; {plural(stored.empty_directories, 'empty folder')} not stored"
    call.output.result(
        {**jsonable(stored), "path": path, "dry_run": options["--dry-run"]}, text + " (dry run)" * options["--dry-run"]
    )
    return stored


def _report_transfer(call: Invocation, path: str, stored: Stored) -> None:
    reused = "encrypted, so nothing reused" if stored.link else f"{size(stored.reused_bytes)} reused"
    new = f"{stored.blocks} blocks, {stored.new_blocks} of them new ({size(stored.new_bytes)})"
    call.output.remark(f"{path}: {size(stored.sent_bytes)} sent, {reused}; {new}; {_placement(stored)}")
    if stored.directory is not None:
        call.output.remark(f"{path}: it is now part of the stored directory {stored.directory}")
    if stored.is_unchanged and stored.version is not None:
        call.output.remark(f"{path}: unchanged, so version {stored.version} is confirmed and none is added")
    if stored.better_chunker:
        call.output.remark(
            f"{path}: most of it has only shifted, and takes new space all the same; after one store with "
            f"--chunker={stored.better_chunker}, the later versions of this name would share that"
        )


def _report_fallback(call: Invocation, path: str, result: Stored | Imported) -> None:
    if result.coding is not None and result.coding.endswith(",pending"):
        call.output.finding(
            f"{path}: parity {result.coding.partition(',')[0]} is not possible now, so "
            f"{'part of it' if result.survives else 'it'} got replicas and is converted later"
        )


def _placement(stored: Stored) -> str:
    nodes = ", ".join(stored.nodes)
    if not nodes:
        return "nothing was stored"
    if stored.coding is not None and stored.survives is not None:
        return f"parity {stored.coding.partition(',')[0]} on {nodes}; {survival_text(stored.survives)}"
    remark = "; too small for a stripe" if stored.coding and not stored.coding.endswith(",pending") else ""
    if stored.disk_replicas:
        return f"up to {stored.disk_replicas} replicas on separate disks of {nodes}{remark}"
    return f"{stored.replicas} replicas on {nodes}{remark}"


@contextlib.contextmanager
def resumable(call: Invocation, path: str) -> Iterator[None]:
    """On Ctrl-C, note that the store can be resumed. Encrypted ones cannot, because each gets a new key."""
    try:
        yield
    except KeyboardInterrupt as error:
        if path != STDIN and not call.encrypt:
            error.add_note(f"{path}: run the same command again to resume")
        raise


def warn_name_clashes(call: Invocation, paths: list[str]) -> None:
    """Warn if several PATHs get the same name and so become versions of each other. Raises UsageError with --keep."""
    by_name: dict[str, dict[str, str]] = {}
    for path in paths if len(paths) > 1 and not call.encrypt else ():
        with contextlib.suppress(errors.NotFound, OSError):  # the store itself reports these
            by_name.setdefault(os.fsdecode(base_name(os.fsencode(path))), {})[os.path.realpath(path)] = path
    for name, same_name in by_name.items():
        if len(same_name) > 1:
            clash = f"{' and '.join(same_name.values())} get the same name, {name}"
            if call.options["--keep"] is not None:
                raise errors.UsageError(f"{clash}, and --keep would remove one for the other; store each with a --name")
            call.output.finding(f"{clash}: it refers to the last of them; to keep them apart, store each with a --name")


def report_excluded(call: Invocation, path: str, result: Stored | StoredObjects | FileSelection) -> None:
    """Count what was excluded, list it after a dry run, and name the patterns that matched nothing."""
    if not call.output.is_json and not call.options["--quiet"]:
        for excluded in result.excluded_paths or ():
            print_stderr(f"excluded  {one_line(printable(excluded))}")
    if result.excluded:
        entries = "file or directory" if result.excluded == 1 else "files or directories"
        call.output.remark(f"{path}: excluded {result.excluded} {entries}")
    unmatched = sorted(result.unmatched, key=lambda it: not it.is_mistake)
    for pattern in unmatched[:MAX_LISTED]:
        (call.output.finding if pattern.is_mistake else call.output.remark)(f"{path}: {pattern.reason}")
    if more := sum(pattern.is_mistake for pattern in unmatched[MAX_LISTED:]):
        call.output.finding(f"{path}: {more} more like this; --json lists all")


def report_skipped(call: Invocation, path: str, skipped: list[SkippedEntry]) -> bool:
    """Report skipped and changed entries. Returns True if there are none but those that no store takes."""
    for entry in skipped:
        if entry.kind == "node":
            call.output.finding(entry.reason)
    notable = [entry for entry in skipped if entry.is_flaw]
    for entry in notable[:MAX_LISTED]:
        call.output.finding(entry.reason)
    if len(notable) > MAX_LISTED:
        call.output.finding(f"{path}: {len(notable) - MAX_LISTED} more like this; --json lists all")
    if special := sum(entry.kind == "special" for entry in skipped):
        kinds = "socket, FIFO or device" if special == 1 else "sockets, FIFOs or devices"
        call.output.remark(f"{path}: left out {special} {kinds}")
    if notable:
        changed = sum(entry.kind == "changed" for entry in notable)
        suffix = f", and {changed} that changed meanwhile" if changed else ""
        call.output.finding(f"{path}: done, with {len(notable) - changed} left out{suffix}")
    return not notable


@contextlib.contextmanager
def open_source(path: str) -> Iterator[str | io.FileIO]:
    """Yield the path unchanged, or for `-` standard input, unbuffered so that nothing is read ahead."""
    if path != STDIN:
        yield path
        return
    if sys.stdin is None:
        raise errors.UsageError("standard input is closed, and - reads it; give it a file or a pipe")
    with io.FileIO(sys.stdin.fileno(), closefd=False) as stdin, local_errors("standard input"):
        yield stdin


def _exclusions(call: Invocation) -> Exclusions:
    return {
        "exclude": call.options["--exclude"] or (), "exclude_from": call.options["--exclude-from"] or (),
        "one_file_system": bool(call.options["--one-file-system"]),
    }


def import_car(call: Invocation) -> int:
    """Import a CAR file and print its roots."""
    path = call.options["FILE"]
    with call.output.progress(path) as progress, open_source(path) as source:
        imported = call.client.import_car(
            source, name=call.options["--name"], replicas=call.count("--replicas"), parity=call.options["--parity"],
            progress=progress,
        )
    if call.output.is_json:
        call.output.result(jsonable(imported), "")
    else:
        call.output.rows((jsonable(root), f"{root.cid}  {number(root.size)}  {root.name}") for root in imported.roots)
    for root in imported.roots:
        if not root.pinned:
            call.output.remark(f"{root.cid}: not pinned, the CAR holds only part of it")
    _report_fallback(call, path, imported)
    return 0


def id_(call: Invocation) -> int:
    """Compute and print CIDs locally, without a node."""
    chosen = {key: call.options[f"--{key}"] for key in ("chunker", "hash") if call.options[f"--{key}"] is not None}
    dag_profile = profile(**chosen)

    is_complete = True

    def identify_path(path: str) -> None:
        nonlocal is_complete
        with open_source(path) as source:
            selection = build_selection(source, strict=False, **_exclusions(call))
            result = identify(source, dag_profile, selection=selection)
        call.output.result({
            "cid": str(result.cid), "size": result.size, "path": path, "excluded": selection.excluded,
            "unmatched": jsonable(selection.unmatched),
        }, f"{result.cid}  {path}")
        report_excluded(call, path, selection)
        is_complete &= report_skipped(call, path, selection.skipped)

    return call.for_each(call.options["PATH"], identify_path) or (0 if is_complete else SKIPPED_EXIT)
