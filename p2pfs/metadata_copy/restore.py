"""Rebuilds a lost `data_dir` from the newest intact copy of the metadata on the node's disks.

The tails add what was acknowledged since. But the node may have run without these disks, and nothing on them can prove
that it has not. So the catalog is always restored as incomplete, which blocks garbage collection until a member or the
operator confirms it.
"""

import contextlib
import functools
import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.catalog import catalog_dump
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.cluster import clock_file
from p2pfs.disks import datadir, layout
from p2pfs.disks.set import registry
from p2pfs.disks.set.disk_identity import Directory, explaining_owner
from p2pfs.disks.set.disk_queue import DiskQueue
from p2pfs.disks.set.registry import has_marker
from p2pfs.ledger.storage import ledger_journal
from p2pfs.metadata_copy.disk_copy import (
    CATALOG,
    JOURNALS,
    LEDGER,
    SETTINGS,
    SMALL_FILES,
    Manifest,
    find_successor,
    read_entry,
    read_manifests,
    read_tails,
)
from p2pfs.metadata_copy.position import (
    STARTS_FILE,
    later_ledger_lines,
    locate_copy,
    record_up_to_date,
    stored_lines,
)
from p2pfs.metadata_copy.settings_file import parse_settings
from p2pfs.metadata_copy.tail import pin_lines
from p2pfs.repair.scrub import scrub_schedule

_SIGNS_OF_USE = (datadir.FORMAT_FILE, layout.BLOCKS, "catalog.sqlite", "ledger.sqlite")


class Restored(NamedTuple):
    """The copy that a restore used."""

    disk: str
    manifest: Manifest
    skipped: list[str]
    """Why each newer copy could not be used, or, if none was intact, what was left out of this one."""


def is_unused(data_dir: str | os.PathLike[str]) -> bool:
    """Return whether no node has run in the directory. It may hold the files of an interrupted restore."""
    return not any(os.path.lexists(os.path.join(data_dir, name)) for name in _SIGNS_OF_USE)


def used_disks(paths: Sequence[str], timeout_s: float) -> list[str]:
    """Return the directories that are some node's disks. Writes nothing, and skips those that do not respond."""
    return [path for path, is_used in _on_each(paths, has_marker, timeout_s).items() if is_used is True]


def _on_each[T](paths: Sequence[str], call: Callable[[str], T], timeout_s: float) -> dict[str, T | Exception]:
    jobs = {path: DiskQueue(f"disk {path}", timeout_s).submit(functools.partial(call, path)) for path in paths}
    end = time.monotonic() + timeout_s
    results: dict[str, T | Exception] = {}
    for path, job in jobs.items():
        try:
            results[path] = job.result() if job.wait(end - time.monotonic()) else TimeoutError("it does not respond")
        except (OSError, errors.P2pfsError) as error:
            results[path] = error
    return results


def restore(
    data_dir: str, paths: Sequence[str], node_id: str, timeout_s: float, opens_buckets: bool = False
) -> Restored:
    """Fill an unused `data_dir`; `node_id` may be empty. Raises Refused, Unready, Corrupt, NoSpace.

    Without `opens_buckets`, the ledger is incomplete too, so that buckets stay closed until it is confirmed.
    `format` is written last, so an interrupted restore leaves no data directory, and can be run again.
    """
    if not is_unused(data_dir):
        raise errors.Refused(f"{data_dir} holds the data of a node; restore fills only an empty data_dir")
    copies = find_copies([path for path in paths if path != data_dir], node_id, timeout_s)
    if not os.path.isdir(data_dir):
        raise errors.Unready(f"there is no directory {data_dir}: mount its disk, or create it on the new one")
    check_mounted(data_dir, copies[0][1])
    with contextlib.closing(datadir.lock_data_dir(data_dir)):
        skipped: list[str] = []
        _remove_files(data_dir)
        latest = dict(sorted(copies, key=lambda it: it[1].sequence))
        record_up_to_date(data_dir, [locate_copy(*it, data_dir) for it in latest.items()])
        for disk, manifest in copies:
            try:
                _write_files(data_dir, disk, manifest, paths, opens_buckets)
            except errors.Corrupt as error:
                skipped.append(str(error))
            else:
                return Restored(disk, manifest, skipped)
        for disk, manifest in copies:
            with contextlib.suppress(errors.Corrupt):
                salvaged = _salvage(disk, manifest)
                _write_files(data_dir, disk, salvaged.manifest, paths, opens_buckets)
                return salvaged
        _remove_files(data_dir, STARTS_FILE)
    raise errors.Corrupt(f"no copy of the metadata is intact: {'; '.join(dict.fromkeys(skipped))}")


def _salvage(disk: str, manifest: Manifest) -> Restored:
    """Replace the deleted files of an outdated manifest by their successors, and leave out a damaged `clock`.

    No manifest vouches for a successor. The node checks it at its start, like any file in `data_dir`.
    """
    files, skipped = dict(manifest.files), []
    for name, entry in manifest.files.items():
        with contextlib.suppress(OSError):  # reading the listed file reports it
            if successor := find_successor(disk, entry):
                files[name] = successor
                skipped.append(f"the checksum of {name} on {disk}, because that file is newer than the manifest")
    manifest = manifest._replace(files=files)
    try:
        for _ in _read(disk, manifest, clock_file.FILE) if clock_file.FILE in files else ():
            pass
    except errors.Corrupt as error:
        del files[clock_file.FILE]
        skipped.append(f"{error}; the node starts without it")
    return Restored(disk, manifest, skipped)


def find_copies(paths: Sequence[str], node_id: str, timeout_s: float) -> list[tuple[str, Manifest]]:
    """Return the copies on disks that no node is using, newest first. Raises Unready, Refused."""
    copies = []
    for path, result in _on_each(paths, _inspect, timeout_s).items():
        if isinstance(result, Exception):
            raise errors.Unready(
                f"{path} may have the newest copy of the metadata, but {result}. To restore without it, leave it out "
                "of the command, or of [storage] disks"
            )
        copies += [(path, manifest) for manifest in result]
    if not copies:
        raise errors.Refused("none of these disks has a copy of the metadata")
    owners = {manifest.node: path for path, manifest in copies}
    if len(owners.keys() | {node_id} - {""}) > 1:
        found = ", ".join(f"{path} of node {node}" for node, path in owners.items())
        whose = f"node {node_id}, as [node] id says" if node_id else "one node"
        raise errors.Refused(
            f"the disks are not all those of {whose}: {found}. `p2pfs-node restore --data=DIR DISK...` restores one "
            "node from its disks alone"
        )
    return sorted(copies, key=lambda copy: copy[1].order, reverse=True)


def _inspect(path: str) -> list[Manifest]:
    manifests = list(read_manifests(path).values())
    if not manifests and not has_marker(path):
        with explaining_owner(path), contextlib.suppress(FileNotFoundError, NotADirectoryError):
            os.listdir(path)
        raise errors.Refused("it is not mounted, or is not a disk of a node. Mount it; `lsblk -f` lists the disks")
    with contextlib.closing(Directory(path)) as directory:
        try:
            directory.lock()
        except errors.Refused:
            raise errors.Refused("a running node uses it; stop that node") from None
    return manifests


def stored_file(copies: Iterable[tuple[str, Manifest]], name: str) -> bytes:
    """Return a small file from the first copy that has it intact, or else nothing."""
    for disk, manifest in copies:
        with contextlib.suppress(OSError):
            return b"".join(read_entry(disk, manifest.files[name])) if name in manifest.files else b""
    return b""


def stored_settings(copies: Iterable[tuple[str, Manifest]]) -> dict[str, str]:
    """Return the options that the node had; none if its version did not copy them."""
    return parse_settings(stored_file(copies, SETTINGS))


def check_mounted(data_dir: str, manifest: Manifest) -> None:
    """Raise Unready if `data_dir` is where it was, but on the empty mount point of its disk."""
    mount_point = registry.mount_point(data_dir)
    is_above = mount_point != manifest.mount_point and manifest.mount_point.startswith(mount_point)
    if manifest.data_dir == data_dir and is_above:
        raise errors.Unready(
            f"{data_dir} was on a disk mounted at {manifest.mount_point}, and none is mounted there now: mount the old "
            "or the new disk, or choose another directory"
        )


def _write_files(data_dir: str, disk: str, manifest: Manifest, disks: Sequence[str], opens_buckets: bool) -> None:
    _remove_files(data_dir)
    scrub_schedule.save_unknown(data_dir)
    batches, ledger = read_tails(disks, manifest), manifest.files.get(LEDGER)
    later = {CATALOG: pin_lines(batches), LEDGER: later_ledger_lines(disk, manifest, batches)}
    # Even without a catalog in the copy, this header says that pins may be missing.
    headers = {CATALOG: catalog_dump.header_line({INCOMPLETE_KEY: "yes"})}
    if ledger or later[LEDGER]:
        headers[LEDGER] = ledger_header(next(stored_lines(disk, ledger), b"") if ledger else b"", opens_buckets)
    for name, header in headers.items():
        lines = _whole_lines_after_header(_read(disk, manifest, name)) if name in manifest.files else ()
        write_file(os.path.join(data_dir, name), itertools.chain([header], lines, later[name]))
    for name in SMALL_FILES:
        if name in manifest.files:
            write_file(os.path.join(data_dir, name), _read(disk, manifest, name))


def ledger_header(stored: bytes, opens_buckets: bool) -> bytes:
    """Return the first line for a restored ledger. One that the node itself knew to be behind stays so."""
    behind = ledger_journal.behind_header()
    return ledger_journal.closed_header() if opens_buckets and stored != behind else behind


def _remove_files(data_dir: str, *more: str) -> None:
    try:
        for name in (*JOURNALS, *SMALL_FILES, scrub_schedule.FILE, *more):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(data_dir, name))
    except OSError as error:
        raise datadir.disk_error(f"cannot remove {error.filename}", error) from error


def _read(disk: str, manifest: Manifest, name: str) -> Iterator[bytes]:
    try:
        yield from read_entry(disk, manifest.files[name])
    except OSError as error:
        raise errors.Corrupt(f"the copy of {name} on {disk} is damaged ({error.strerror})") from error


def _whole_lines_after_header(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """A journal may have been copied in the middle of a line."""
    first, rest = next((chunk.partition(b"\n")[2] for chunk in chunks if b"\n" in chunk), b""), b""
    for chunk in itertools.chain([first], chunks):
        lines, newline, rest = (rest + chunk).rpartition(b"\n")
        yield lines + newline


def write_file(path: str, chunks: Iterable[bytes]) -> None:
    """Like `write_atomically`, for a file of any size."""
    temp = path + datadir.TEMP_SUFFIX
    try:
        try:
            with open(os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            os.rename(temp, path)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temp)
        datadir.sync_folder(os.path.dirname(path))
    except OSError as error:
        raise datadir.disk_error(f"cannot write {path}", error) from error
