"""Client methods that back up and restore buckets, write a recovery kit, and resolve conflicts in the ledger."""

import os
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.protocol.verbs import Streaming
lazy from p2pfs.admin.verbs import ACCEPTLOSS, LEADER, LeaderInfo, LeaderRequest
lazy from p2pfs.backup import recovery_kit
lazy from p2pfs.backup.recovery_kit import Kit
lazy from p2pfs.backup.verbs import MAKE_KIT, NOTE_KIT, SavedKit
lazy from p2pfs.client.backup import exporter
lazy from p2pfs.client.backup.directory_layout import BackupFolder
lazy from p2pfs.client.backup.importer import Importer, OutcomeCounter
lazy from p2pfs.client.backup.results import Exported, Merged, OnRow
lazy from p2pfs.client.kit_file import read_kit
lazy from p2pfs.formats.crypt import key_export
lazy from p2pfs.restore.ledger_merge import Scope
lazy from p2pfs.restore.verbs import (
    DISCARD_CONFLICTS,
    LIST_CONFLICTS,
    RESTORE_CONFLICTS,
    Conflict,
    ConflictsRequest,
    RowResult,
)


class RecoveryKit(NamedTuple):
    """The result of writing a recovery kit."""

    path: str
    node_id: str
    contents: list[str]
    """The titles of the secrets and keys in the kit, besides the configuration."""
    missing: list[str]
    """The master keys that no reachable member has, and that the file therefore lacks."""


@checks_arguments
class RecoveryApi(ClientBase):
    """Backup and recovery, which need the admin role. A `scope` is `s3://BUCKET` or `s3://BUCKET/PREFIX`."""

    def export_buckets(
        self, path: str | os.PathLike[str], *, content: bool = True, keep: int | None = None, verify: bool = False,
        report: OnRow | None = None, progress: OnProgress | None = None, trust_sizes: bool = False,
    ) -> Exported:
        """Write a backup of buckets, settings, access keys, objects, pins and their versions to a directory.

        Only blocks that are missing from it or damaged are copied. `trust_sizes` finds only a wrong size, and `verify`
        also checks the earlier exports. Without `content`, no blocks are copied. Earlier exports are kept, unless
        `keep` limits their number (including this one). `report` is called for each object or pin whose content the
        cluster cannot provide. Raises Refused if the directory contains other files.
        """
        if keep is not None and keep < 1:
            raise errors.UsageError("keep must be 1 or more")
        if verify and not content:
            raise errors.UsageError("an export of metadata alone has no blocks to verify")
        if verify and trust_sizes:
            raise errors.UsageError("an export either trusts sizes or verifies all")
        folder = BackupFolder(local_path(path))
        with local_errors(target=folder.path):
            return exporter.export(
                self._calls, self._deadline(), folder, content=bool(content), keep=keep, verify=bool(verify),
                trust_sizes=bool(trust_sizes), report=report, progress=progress,
            )

    def import_buckets(
        self, path: str | os.PathLike[str], scope: str | None = None, *, force: bool = False,
        report: OnRow | None = None, progress: OnProgress | None = None,
    ) -> Merged:
        """Merge a backup into the cluster, from its directory, one of its dumps or a stopped node's data directory.

        The import deletes nothing and can be repeated. Newer objects and differing settings are replaced only with
        `force`, and then become conflicts; locked versions are never replaced. `report` receives the outcome of each
        row. A damaged dump raises Corrupt or Malformed before anything is changed.
        """
        name, parsed_scope = local_path(path), Scope.parse(scope or "")
        with local_errors(target=name):
            return Importer(self._calls, self._deadline(), name, report, progress).run(parsed_scope, bool(force))

    def conflicts(self, scope: str | None = None, *, history: str | None = None) -> Iterator[Conflict]:
        """Stream acknowledged changes that only a discarded ledger history had, and rows displaced by a restore."""
        return self._rows(LIST_CONFLICTS, ConflictsRequest(scope or "", history or ""))

    def restore_conflicts(
        self, scope: str | None = None, *, history: str | None = None, force: bool = False,
        report: OnRow | None = None,
    ) -> Merged:
        """Apply conflicts to the buckets. Newer objects are replaced only with `force`; locked versions never are.

        Replaced or removed rows become conflicts in turn, which are restored only if `history` names them.
        """
        return self._resolve_conflicts(
            RESTORE_CONFLICTS, ConflictsRequest(scope or "", history or "", bool(force)), report
        )

    def discard_conflicts(
        self, scope: str | None = None, *, history: str | None = None, report: OnRow | None = None
    ) -> Merged:
        """Discard conflicts permanently, so that their blocks are garbage-collected."""
        return self._resolve_conflicts(DISCARD_CONFLICTS, ConflictsRequest(scope or "", history or ""), report)

    def transfer_leader(self, member: str | None = None) -> LeaderInfo:
        """Transfer Raft leadership to a voter given by name or ID, or by default to any other voter."""
        return self._call(LEADER, LeaderRequest(member or ""))

    def accept_loss(self) -> bool:
        """Accept the loss of metadata: buckets become available again, and unreferenced blocks are collected.

        Returns False if nothing was lost.
        """
        return self._call(ACCEPTLOSS, None).accepted

    def _resolve_conflicts(
        self, verb: Streaming[ConflictsRequest, RowResult, None], request: ConflictsRequest, report: OnRow | None
    ) -> Merged:
        counter = OutcomeCounter(report)
        for row in self._rows(verb, request._replace(displaced=counter.history)):
            counter.add(row)
        return counter.total()


@checks_arguments
class RecoveryKitApi(ClientBase):
    """Saves what the connected node does not keep on its block disks."""

    def write_recovery_kit(self, path: str | os.PathLike[str], *, encrypt: bool = False) -> RecoveryKit:
        """Write the node's configuration, secrets and keys to a private file; with `encrypt`, under the passphrase.

        This needs the role admin on the control socket. Raises Refused if the file exists, unless it is a kit of this
        node that has no secret or key which the new one lacks.
        """
        target = local_path(path)
        if os.path.islink(target):  # such as /dev/stdout; the kit would replace the link
            raise errors.Refused(f"{target} is a symbolic link; name the file itself")
        with local_errors(target):
            part_files.check_target(target, "file", force=True)
        passphrase = self._secrets.passphrase() if encrypt else None
        deadline = self._deadline()
        parts = self._calls.stream(deadline, MAKE_KIT, None)
        kit = recovery_kit.parse(data := b"".join(parts))
        if exists := os.path.lexists(target):
            self._check_replaceable(target, kit, encrypt)
        if passphrase is not None:
            data = key_export.encrypt(data, passphrase, recovery_kit.ENCRYPTED_HEADER)
        part_files.write_private(target, data, force=exists)
        self._calls.call(deadline, NOTE_KIT, SavedKit(list(kit.contents())))
        return RecoveryKit(target, kit.node, list(kit.contents().values()), parts.end.missing)

    def _check_replaceable(self, target: str, new: Kit, encrypt: bool) -> None:
        def passphrase() -> bytes:
            if not encrypt:
                raise errors.Refused(f"{target} is encrypted; give its passphrase too, or name another file")
            return self._secrets.passphrase()

        try:
            old = read_kit(target, passphrase)
        except errors.Corrupt as error:
            raise errors.Refused(f"{error}; it was not replaced, so name another file") from None
        if old.node != new.node:
            raise errors.Refused(f"{target} is the kit of another node, {old.node!r}; name another file")
        if lacking := [title for digest, title in old.contents().items() if digest not in new.contents()]:
            raise errors.Refused(
                f"{target} has {lacking[0]}, which this node no longer has; keep that kit, and name another file"
            )
