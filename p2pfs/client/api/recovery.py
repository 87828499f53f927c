"""The part of a client that backs up buckets, restores them, and settles what happened to their ledger."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client.answers import OnProgress
from p2pfs.client.api.base import ClientBase
from p2pfs.client.arguments import checks_arguments
from p2pfs.client.backup.results import Conflict, Exported, Leader, Merged, OnRow, RowResult
from p2pfs.client.local_files import local_errors, local_path
from p2pfs.client.parsing import parse, parse_line
from p2pfs.core.protocol import wire


@checks_arguments
class RecoveryApi(ClientBase):
    """All of it needs the role admin. A `scope` is `s3://BUCKET` or `s3://BUCKET/PREFIX`."""

    def export_buckets(
        self, path: str | os.PathLike[str], *, content: bool = True, keep: int | None = None, verify: bool = False,
        report: OnRow | None = None, progress: OnProgress | None = None,
    ) -> Exported:
        """Back up buckets, settings, access keys, objects and versions as of one moment, into a folder of its own.

        Only blocks that the folder lacks are copied; with `verify` those that it has are hashed, and replaced if they
        are damaged. Without `content`, none are. Earlier exports stay, unless `keep` says how many do, with this one.
        `report` gets each object whose content the cluster cannot give. Raises Refused for a folder of other files.
        """
        from p2pfs.client.backup import exporter
        from p2pfs.client.backup.directory_layout import BackupFolder

        if keep is not None and keep < 1:
            raise errors.UsageError("keep is 1 or more")
        if verify and not content:
            raise errors.UsageError("an export of metadata alone has no blocks to verify")
        folder = BackupFolder(local_path(path))
        with local_errors(target=folder.path):
            return exporter.export(
                self._calls, self._deadline(), folder, content=bool(content), keep=keep, verify=bool(verify),
                report=report, progress=progress,
            )

    def import_buckets(
        self, path: str | os.PathLike[str], scope: str | None = None, *, force: bool = False,
        report: OnRow | None = None, progress: OnProgress | None = None,
    ) -> Merged:
        """Merge a backup into the cluster: its folder, one of its dumps, or a stopped node's data directory.

        Nothing is deleted, and it can be repeated. Newer objects, and settings that differ, are replaced only with
        `force`, and become conflicts; locked versions never are. `report` gets the outcome of each row.
        Raises Corrupt or Malformed, before anything is changed, if the dump is damaged.
        """
        from p2pfs.client.backup.importer import Importer
        from p2pfs.core.meta.restore import Scope

        name, limit = local_path(path), Scope.parse(scope or "")
        with local_errors(target=name):
            return Importer(self._calls, self._deadline(), name, report, progress).run(limit, bool(force))

    def conflicts(self, scope: str | None = None, *, history: str | None = None) -> Iterator[Conflict]:
        """Acknowledged changes that only a discarded history of the ledger had, and what a restore displaced."""
        return (parse(Conflict, row) for row in self._conflicts("list", scope, history))

    def restore_conflicts(
        self, scope: str | None = None, *, history: str | None = None, force: bool = False,
        report: OnRow | None = None,
    ) -> Merged:
        """Apply conflicts to the buckets. Newer objects are replaced only with `force`; locked versions never are.

        What is replaced or removed becomes a conflict in turn, which is restored only when `history` names it.
        """
        return self._settle("restore", scope, history, bool(force), report)

    def discard_conflicts(
        self, scope: str | None = None, *, history: str | None = None, report: OnRow | None = None
    ) -> Merged:
        """Give conflicts up for good; garbage collection takes their blocks."""
        return self._settle("discard", scope, history, False, report)

    def transfer_leader(self, member: str | None = None) -> Leader:
        """Make a voter, by name or id, the leader of the ledger; without one, any other voter."""
        request = wire.dump_json({"member": member or ""})
        return parse_line(Leader, self._calls.body(self._deadline(), "LEADER", request))

    def accept_loss(self) -> bool:
        """Give up lost metadata: buckets open again, and blocks that no row refers to are collected.

        False if nothing was lost.
        """
        return parse(_Accepted, self._calls.object(self._deadline(), "ACCEPTLOSS")).accepted

    def _settle(self, do: str, scope: str | None, history: str | None, force: bool, report: OnRow | None) -> Merged:
        from p2pfs.client.backup.importer import Tally

        tally = Tally(report)
        for row in self._conflicts(do, scope, history, force=force, displaced=tally.history):
            tally.add(parse(RowResult, row))
        return tally.total()

    def _conflicts(self, do: str, scope: str | None, history: str | None, **more: object) -> Iterator[dict[str, Any]]:
        request = wire.dump_json({"do": do, "scope": scope or "", "history": history or "", **more})
        for part in self._calls.stream(self._deadline(), "CONFLICTS", body=request):
            if part.endswith(b"\n"):  # the others are progress
                yield from (wire.parse_json(line, dict) for line in part.splitlines())


class _Accepted(NamedTuple):
    accepted: bool
