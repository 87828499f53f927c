"""Takes a mounted disk into use. Each step can be repeated."""

from __future__ import annotations

import os

from p2pfs import errors
from p2pfs.cli.commands.disk_changes.local_node import LocalNode
from p2pfs.cli.invocation import size
from p2pfs.cli.output import ProgressStep
from p2pfs.core.disk_report import DiskReport
from p2pfs.setup import new_disks


class NewDisk:
    """The disk at a mount point. Creating this changes nothing. Raises UsageError, Refused."""

    def __init__(self, node: LocalNode, text: str) -> None:
        self._node = node
        self._disk = new_disks.inspect_mounted(text, node.settings.reserve_bytes, node.is_service)
        self.mount_point = self._disk.mount_point
        folder = str(self._disk.folder)
        self.path = next((it for it in node.settings.listed if os.path.realpath(it) == folder), folder)
        """Its entry in `[storage] disks`, which may lead through a symbolic link."""
        self.id = new_disks.disk_id(folder)
        """Empty unless it is some node's disk already."""

    def prepare(self) -> None:
        """Create its folder, unless it is this node's disk already. Raises Refused, NoSpace."""
        settings = self._node.settings
        modes = {it.id: it.mode for it in settings.known}
        if not self.id:
            others = [it.path for it in self._node.disks() if it.id not in ("", "data_dir") and not it.is_unreadable]
            new_disks.check_apart(self._disk, (it for it in others if os.path.exists(it)))
            new_disks.check_space([self._disk])
            new_disks.make_folder(self._disk, settings.uid, settings.gid)
        elif self.id not in modes:
            raise errors.Refused(
                f"{self.path} holds the data of another node. `p2pfs-cli disk recover {self.path}` copies what this "
                "cluster lacks from it; to use it as a new disk, erase that folder once nobody needs it"
            )
        elif modes[self.id] != "active":
            raise errors.Refused(
                f"{self.path} is this node's {modes[self.id]} disk {self.id}, not a new one. To use it again, run "
                f"`p2pfs-cli disk drain --cancel {self.id}`, and then this command"
            )

    def enlist(self) -> DiskReport:
        """List it, and wait until the node uses it. Raises Refused, and leaves the list as it was, if it does not."""
        def report() -> DiskReport | None:
            return max((it for it in node.disks() if it.path == self.path), key=lambda it: it.is_working, default=None)

        node = self._node
        was_listed = self.path in node.settings.listed
        node.set_listed(self.path, True)
        node.wait(lambda: ProgressStep("open", 0, None) if (it := report()) and it.state == "starting" else None)
        if (disk := report()) is None or not disk.is_working:
            node.set_listed(self.path, was_listed)
            reason = "it does not see it" if disk is None else disk.reason or f"it is {disk.state}"
            hint = f"; its user must be able to enter {self.mount_point} (chmod o+x)" * ("permission" in reason)
            raise errors.Refused(f"the node cannot use {self.path}: {reason}{hint}. Then run this command again")
        verb = "is already" if was_listed and self.id else "is now"
        node.say(f"{self.path} {verb} the disk {disk.id} of {disk.node}, with {size(disk.free_bytes)} free.")
        if advice := new_disks.boot_advice([self._disk]):
            node.call.output.finding(advice)
        return disk
