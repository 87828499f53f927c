"""Client methods for the disks of the nodes (docs/internals/DISKS.md)."""

import os
from collections.abc import Callable, Sequence

from p2pfs import errors
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.rpc.connection_pool import is_socket_path
from p2pfs.formats.crypt import is_link
from p2pfs.protocol.verbs import Tick
lazy from p2pfs.admin.status_verbs import CLUSTER_DISKS
lazy from p2pfs.admin.verbs import (
    DISK,
    IMPACT,
    RECOVER,
    RELOAD,
    UPGRADE,
    DiskChange,
    DiskRecovery,
    DiskRequest,
    DiskSettings,
    DiskUpgrade,
    Impact,
    ImpactRequest,
    RecoverRequest,
)
lazy from p2pfs.disk_health.verbs import NODE_DISKS, DiskReport


@checks_arguments
class DisksApi(ClientBase):
    """Lists the disks of the cluster, and drains and forgets those of the connected node."""

    def disks(self, *, cluster: bool = True) -> list[DiskReport]:
        """Return the disks of all members. A member that is down has one row, in the state `unknown`.

        Without `cluster`, return only those of the connected node.
        """
        return list(self._rows(CLUSTER_DISKS, None) if cluster else self._call(NODE_DISKS, None).disks)

    def drain_disk(
        self, disk: str, *, wait: bool = False, cancel: bool = False,
        progress: Callable[[DiskChange], None] | None = None,
    ) -> DiskChange:
        """Move the blocks of a disk, given by id or path, to the node's other disks.

        `cancel` uses the disk again, even after `forget_disk`. With `wait`, return when the disk is drained, the drain
        is cancelled, or the disk fails. Raises NotFound; Refused for a disk of another node, or if too few remain.
        """
        return self._run(DISK, DiskRequest("cancel" if cancel else "drain", _reject_link(disk), bool(wait)), progress)

    def forget_disk_impact(self, disk: str, *, progress: Callable[[Tick], None] | None = None) -> Impact:
        """Return the files that `forget_disk` would give up. This looks up every block, and raises like that method."""
        return self._run(IMPACT, ImpactRequest(disk=_reject_link(disk)), progress)

    def forget_disk(self, disk: str) -> DiskChange:
        """Stop expecting a drained, failed or missing disk. Nothing on it is deleted. Raises NotFound, Refused."""
        return self._call(DISK, DiskRequest("forget", _reject_link(disk)))

    def accept_disk(self, disk: str) -> DiskChange:
        """Stop reporting a disk as failing, until it damages more blocks or its drive raises a new alarm.

        Raises NotFound; Refused for a disk of another node.
        """
        return self._call(DISK, DiskRequest("accept", _reject_link(disk)))

    def reload_disks(self) -> DiskSettings:
        """Have the node read its configuration again, as SIGHUP does, and wait until it has looked at every disk.

        It needs the control socket. Raises ConfigError if the old configuration stays.
        """
        return self._call(RELOAD, None)

    def upgrade_disks(self) -> DiskUpgrade:
        """Let every member keep small blocks in packs. Older versions can then no longer open its data.

        It can be repeated for members that were down.
        """
        return self._call(UPGRADE, None)

    def recover_disks(
        self, paths: str | os.PathLike[str] | Sequence[str | os.PathLike[str]], *,
        progress: Callable[[DiskRecovery], None] | None = None,
    ) -> DiskRecovery:
        """Copy the blocks that the cluster lacks from disks of another node, which are on the connected node's machine.

        Nothing is written to them. Name all of that node's disks at once, since one may have the branches that lead to
        the blocks on another. Raises NotFound, Refused, NoSpace.
        """
        given = [paths] if isinstance(paths, str | os.PathLike) else paths
        if not all(isinstance(it, str | os.PathLike) for it in given):
            raise errors.UsageError("recover_disks: paths: expected a path, or a list of paths")
        names = [_reject_link(os.fsdecode(it)) for it in given]
        request = RecoverRequest([os.path.abspath(it) if it and is_socket_path(self.address) else it for it in names])
        return self._run(RECOVER, request, progress)


def _reject_link(disk: str) -> str:
    if is_link(disk):  # it may contain a key, which must not reach the node
        raise errors.UsageError("that is a link, not a disk")
    return disk
