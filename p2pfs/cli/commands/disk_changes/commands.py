"""Implements `disk add` and `disk replace`."""

from __future__ import annotations

from pathlib import Path

from p2pfs import errors
from p2pfs.cli.commands.disk_changes.local_node import LocalNode
from p2pfs.cli.commands.disk_changes.new_disk import NewDisk
from p2pfs.cli.commands.disk_changes.old_disk import OldDisk
from p2pfs.cli.invocation import Invocation
from p2pfs.core.disk_report import DiskReport
from p2pfs.core.json_records import encode
from p2pfs.core.status.digest import digest
from p2pfs.setup.new_disks import disk_id


def add(call: Invocation) -> int:
    """Use another disk, and wait until it has its share. Exits with 0 if the cluster is healthy then."""
    node = LocalNode(call)
    new, is_first = NewDisk(node, call.options["DIR"]), not node.settings.listed
    new.prepare()
    disk = new.enlist()
    if is_first:
        node.say("It is the node's first disk, so all blocks move there from the data directory.")
    return _finish(node, disk)


def replace(call: Invocation) -> int:
    """Put one disk in the place of another, and wait for the repair. Exits with 0 if the cluster is healthy then."""
    node = LocalNode(call)
    old, new = OldDisk(node, call.options["OLD"]), NewDisk(node, call.options["NEW"])
    if _has_replaced(node, new, old) and call.options["OLD"] != old.id:
        node.say(f"The disk at {old.path} works, and has replaced an earlier one. It stays.")
        return _finish(node, new.enlist())
    _check_different(node, old, new)
    new.prepare()
    if new.path == old.path:  # the node takes no blank directory where it expects a disk
        old.retire("")
        if node.hangs_at(old.path):
            old.unlist()
        disk = new.enlist()
    else:
        disk = new.enlist()
        old.retire(disk.id)
        old.unlist()
    node.say(f"The old disk {old.title} is out of use. Keep it as it is until the status is healthy.")
    return _finish(node, disk)


def _has_replaced(node: LocalNode, new: NewDisk, old: OldDisk) -> bool:
    """Return whether an earlier run has put the new disk at the old one's path, which now names the new one."""
    disk = node.disk(old.id) if old.id and new.id == old.id else None
    has_predecessor = any(it.path == old.path and it.mode == "forgotten" for it in node.settings.known)
    return disk is not None and disk.is_working and has_predecessor


def _check_different(node: LocalNode, old: OldDisk, new: NewDisk) -> None:
    is_below = Path(old.path).is_relative_to(new.mount_point)
    if not old.id or old.id not in (new.id, disk_id(old.path) if is_below else ""):
        return
    remedy = f"Unmount it (`umount --lazy {new.mount_point}`), mount the new disk there, and run this command again"
    if (disk := node.disk(old.id)) and disk.state != "drained" and not disk.is_unreadable:
        remedy = "It can be read, so leave it there, mount the new disk at another path, and name that as NEW"
    elif new.id == old.id and new.path != old.path:
        remedy = f"To use it there, run `p2pfs-cli disk add {new.mount_point}`"
    raise errors.Refused(f"what is mounted at {new.mount_point} is the old disk {old.id} itself. {remedy}")


def _finish(node: LocalNode, disk: DiskReport) -> int:
    node.say(f"Filling {disk.path}. The node goes on if you press Ctrl-C; `p2pfs-cli status` shows what is left.")
    status = node.settle("fill", disk.id)
    verdict, text = status.verdict, "Done. The status is healthy."
    if verdict != "healthy":
        text = "\n  ".join([f"{disk.path} is in use, but the status is {verdict}:", *digest(encode(status)).lines()])
    node.call.output.result({"id": disk.id, "path": disk.path, "verdict": verdict}, text)
    return int(verdict != "healthy")
