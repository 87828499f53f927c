"""The part of `restore` that gives a data directory the metadata on the disks, whatever the directory holds now."""

import contextlib
import itertools
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.access.node_identity import KEY_FILE
from p2pfs.buckets.master_keys import master_key_file
from p2pfs.buckets.master_keys.recovery_keys import opening_keys
from p2pfs.buckets.master_keys.registry import VERSION_KIND, Registry
from p2pfs.catalog.catalog import ACCEPT_LOSS, Catalog
from p2pfs.config import Config
from p2pfs.disk_health.problems import Owner
from p2pfs.disks import layout
from p2pfs.disks.datadir import disk_error, lock_data_dir, make_folder, prepare_data_dir, sync_folder
from p2pfs.disks.set import registry
from p2pfs.ledger.rows import Row
from p2pfs.ledger.storage.ledger_journal import LedgerJournal
from p2pfs.ledger.storage.raft_storage import has_had_ledger
from p2pfs.metadata_copy import restore as metadata_restore
from p2pfs.metadata_copy.disk_copy import CATALOG, JOURNALS, LEDGER, SMALL_FILES, Manifest
from p2pfs.metadata_copy.merge import LEDGER_DATABASE, MetadataMerge
from p2pfs.metadata_copy.position import STARTS_FILE
from p2pfs.metadata_copy.rollback_guard import read_copy
from p2pfs.net import certificates

_NODE_FILES = (
    "*.sqlite*", "usage*", "scrub", "superseded", "invitations", layout.BLOCKS, layout.PACKS, layout.INDEX, layout.WAL,
    ACCEPT_LOSS, STARTS_FILE, *JOURNALS, *reversed(SMALL_FILES),
)
"""Files that must not pass from one node to another. The identity is last, so that an interrupted move is repeated."""


class DataRestore:
    """Fills an empty data directory, updates an outdated one, or replaces a node that never stored anything."""

    def __init__(self, data_dir: Path, paths: list[str], node_id: str, timeout_s: float) -> None:
        """Reads the disks, and writes nothing. `node_id` may be empty. Raises Refused, Unready."""
        if registry.has_marker(str(data_dir)):
            raise errors.Refused(f"{data_dir} is a disk of a node; its data directory must be another directory")
        self._data_dir, self._timeout_s = data_dir, timeout_s
        self._paths = [it for it in paths if it != str(data_dir)]
        self._is_used = not metadata_restore.is_unused(data_dir)
        if self._is_used:
            lock_data_dir(data_dir).close()  # refuses while its node runs
        self.copies = metadata_restore.find_copies(self._paths, node_id, timeout_s)
        self._node = self.copies[0][1].node
        self._present = _node_in(data_dir) if self._is_used else ""
        self.is_same_node = self._present == self._node
        self._remarks: list[str] = []
        if not self._is_used:
            metadata_restore.check_mounted(str(data_dir), self.copies[0][1])
        elif not self.is_same_node and self._has_content():
            command = shlex.join(["p2pfs-node", "restore", f"--data={data_dir}-restored", *self._paths])
            raise errors.Refused(
                f"{data_dir} holds the files of {Owner(self._present).title}, and the disks belong to {self._node}; "
                f"restore that one into another directory, as with `{command}`"
            )

    def _has_content(self) -> bool:
        with contextlib.suppress(FileNotFoundError), (self._data_dir / CATALOG).open("rb") as file:
            if any(itertools.islice(file, 1, None)):
                return True
        has_blocks = any((self._data_dir / layout.BLOCKS).glob("*/*")) or any(self._data_dir.glob("packs/*.pack"))
        return has_blocks or any('"cid"' in (row.value or "") for row in _rows(self._data_dir))

    def set_aside_other_node(self) -> None:
        """Move away the files of a node that was made in the directory by mistake. Raises Refused, NoSpace."""
        if not self._is_used or self.is_same_node:
            return
        folder = self._data_dir / f"replaced-{self._present[:12] or time.time_ns()}"
        try:
            with contextlib.closing(lock_data_dir(self._data_dir)):
                make_folder(str(folder))
                for path in [path for pattern in _NODE_FILES for path in self._data_dir.glob(pattern)]:
                    path.rename(folder / path.name)
                sync_folder(str(folder))
                sync_folder(str(self._data_dir))
        except OSError as error:
            raise disk_error(f"cannot move {error.filename}", error) from error
        self._remarks.append(f"The node that was in {self._data_dir} had stored nothing. Its files are in {folder}.")

    def run(self, opens_buckets: bool) -> list[str]:
        """Return what was done, or nothing if the directory is up to date. Raises Refused, Corrupt, NoSpace."""
        if self.is_same_node:
            return self._merge(opens_buckets)
        disk, manifest, skipped = metadata_restore.restore(
            str(self._data_dir), self._paths, self._node, self._timeout_s, opens_buckets
        )
        return [*self._remarks, *(f"Skipped: {it}" for it in dict.fromkeys(skipped)), self._summary(disk, manifest)]

    def _merge(self, opens_buckets: bool) -> list[str]:
        data_dir = self._data_dir
        prepare_data_dir(data_dir)
        with (
            contextlib.closing(lock_data_dir(data_dir)),
            contextlib.closing(Catalog(data_dir / "catalog.sqlite")) as catalog,
        ):
            catalog.max_records = sys.maxsize  # the node has accepted all these pins before
            if catalog.refill(data_dir / CATALOG) is None and catalog.is_new:
                catalog.record_loss()
            catalog.attach_journal(data_dir / CATALOG)
            merge = MetadataMerge(str(data_dir), catalog, self._node)
            if not (newer := merge.newer(filter(None, (read_copy(path, str(data_dir)) for path in self._paths)))):
                return []
            merge.merge(newer, opens_buckets)
        return [self._summary(newer[0].disk, newer[0].manifest)]

    def _summary(self, disk: str, manifest: Manifest) -> str:
        return f"Restored {self._data_dir} of node {manifest.node} from {disk}, as of {manifest.written}."


def _node_in(data_dir: Path) -> str:
    """Return the id of the node whose data directory this is, or "" if nothing there tells."""
    with contextlib.suppress(OSError, ValueError):
        key = certificates.load_key((data_dir / KEY_FILE).read_bytes())
        return certificates.node_id_of(certificates.public_bytes(key))
    return registry.read_owner(str(data_dir))  # with an operator's CA, the key is elsewhere


def _rows(data_dir: Path) -> Iterator[Row]:
    return (it for it in LedgerJournal(data_dir / LEDGER_DATABASE).records() if isinstance(it, Row))


def unrecovered(data_dir: Path, config: Config | None, has_secret: bool = True, has_kit: bool = False) -> list[str]:
    """Return what the restored node lacks or cannot decrypt, and what to do."""
    latest = {row.row_key: row for row in _rows(data_dir) if row.row_key.kind in (*KEY_KINDS, VERSION_KIND)}
    rows = [row for row in latest.values() if row.value is not None]
    lines = []
    if has_had_ledger(data_dir) and not (data_dir / LEDGER).exists():
        lines.append(
            "Not recovered: the buckets, as the disks have no ledger. They are closed until another member supplies "
            "it, or you run `p2pfs-node accept`."
        )
    if not has_secret and (names := sorted(row.row_key.key for row in rows if row.row_key.kind in KEY_KINDS)):
        lines.append(
            f"Not recovered: the access keys {_some(names)}, which need the old secret. If you find a current kit, "
            "stop the node and restore again with --kit=FILE. Otherwise remove each with `p2pfs-cli s3 key rm KEY`, "
            "and make new ones with `p2pfs-cli s3 key new`."
        )
    own = data_dir / master_key_file.FILE
    held = master_key_file.load(own) | master_key_file.load((config and config.s3.master_key_file) or own)
    versions = Registry(versions=[row for row in rows if row.row_key.kind == VERSION_KIND]).in_use()
    lacking = [it for it in versions if it.fingerprint not in held]
    recovery_keys = opening_keys(config) if config and lacking else []
    if labels := [it.label for it in lacking if not it.opened(recovery_keys)]:
        lines.append(
            f"Not recovered: the master keys {_some(labels)}{', since the kit is outdated' * has_kit}. Their objects "
            "are kept, but cannot be read until another member, a current kit or `p2pfs-cli s3 kms import FILE` "
            "supplies them."
        )
    return lines


def _some(names: list[str]) -> str:
    return ", ".join(names[:10]) + f" and {len(names) - 10} more" * (len(names) > 10)
