"""Takes a disk out of use: copies what it can still give, and forgets it only if no file needs it.

Each step follows from the disk's state, so that the command goes on after an interruption, or if the disk dies midway.
"""

from __future__ import annotations

import os
import time

from p2pfs import errors
from p2pfs.cli.commands import forget_warnings
from p2pfs.cli.commands.disk_changes.local_node import POLL_S, LocalNode
from p2pfs.cli.invocation import plural, size
from p2pfs.cli.output import ProgressStep
from p2pfs.core.disk_report import DiskReport
from p2pfs.setup.new_disks import FOLDER


class OldDisk:
    """The disk with this id, path or mount point. Creating this changes nothing. Raises NotFound, Refused."""

    def __init__(self, node: LocalNode, name: str) -> None:
        self._node = node
        self.id, self.path = _find(node, name)
        """The id is empty if only an entry of `[storage] disks` is meant."""
        self._hardware = ""
        self._drained_bytes: int | None = None
        """What it held when this command began to drain it."""

    @property
    def title(self) -> str:
        """Its name in messages."""
        return self.path + (f" ({self._hardware})" if self._hardware else "")

    def retire(self, new_id: str) -> None:
        """Return once it is forgotten. `new_id` is the disk that takes its blocks, if that is in use yet."""
        node = self._node
        while self.id and (disk := node.disk(self.id)):
            # The name of an absent drive is likely to be its successor's.
            self._hardware = (disk._replace(device=None) if disk.state == "missing" else disk).hardware
            if disk.is_working or disk.state == "draining":
                self._drain(disk)
            elif disk.state == "read-only":  # it cannot be emptied, and the node forgets no disk that it can read
                self._copy(new_id)
                node.set_listed(self.path, False)
                self._wait_while("read-only")
            elif disk.state == "starting":
                self._wait_while("starting")
            else:
                if disk.state == "failed" and disk.blocks and new_id:  # it rejects writes, but may serve reads
                    self._copy(new_id)
                self._forget(disk)

    def unlist(self) -> None:
        """Remove its entry from `[storage] disks`, unless another disk is there now."""
        if not any(it.id and it.path == self.path for it in self._node.disks()):
            self._node.set_listed(self.path, False)

    def _drain(self, disk: DiskReport) -> None:
        def step() -> ProgressStep | None:
            disks = node.disks()
            if not (left := [it.used_bytes for it in disks if it.id == self.id and it.state == "draining"]):
                return None
            for path in {it.path for it in disks if it.state == "full"} - full:
                node.call.output.finding(f"{path} is full. If the copying stops, free some space, or add another disk")
                full.add(path)
            return ProgressStep("copy", max(0, total - left[0]), total)

        node, full = self._node, set[str]()
        if disk.is_working and self._drained_bytes is not None:
            raise errors.Refused(f"somebody has cancelled the drain of {self.path}; run this command again to go on")
        node.call.client.drain_disk(self.id)
        if self._drained_bytes is None:
            self._drained_bytes = disk.used_bytes
            node.say(f"Moving {size(disk.used_bytes)} off {self.title}. If you interrupt this, run it again later.")
        total = self._drained_bytes
        node.wait(step)

    def _copy(self, new_id: str) -> None:
        self._node.say(f"Copying what can be read from {self.title}. If you interrupt this, run it again later.")
        self._node.settle("copy", new_id)

    def _wait_while(self, state: str) -> None:
        self._node.wait(lambda: ProgressStep(state, 0, None) if self._state() == state else None)

    def _state(self) -> str:
        return disk.state if (disk := self._node.disk(self.id)) else "forgotten"

    def _forget(self, disk: DiskReport) -> None:
        node = self._node
        if disk.state != "drained":
            node.say(f"Checking that every file can be read without {self.title}.")
        try:
            if not (impact := node.call.client.forget_disk_impact(self.id)).warnings:
                node.call.client.forget_disk(self.id)
                node.reload()
                return
        except (errors.Unready, errors.Corrupt, errors.NoSpace, errors.Busy) as error:
            raise self._keep(f"the node cannot tell whether files need it ({error})") from None
        except errors.Refused:  # it has come back, or has not stalled for long enough to count as lost
            if self._state() in ("missing", "failed"):
                raise
            node.say(f"Waiting for {self.path} to answer. If it does not, it counts as lost within a minute.")
            time.sleep(POLL_S)
            return
        forget_warnings.print_files(node.call, impact)
        raise self._keep(f"{plural(impact.file_count, 'file')} cannot be read without it")

    def _keep(self, reason: str) -> errors.Refused:
        self._node.set_listed(self.path, True)  # so that it is used as soon as it is back
        return errors.Refused("\n".join([
            f"the node keeps waiting for {self.title}, because {reason}. Do not erase that disk.",
            "Try to bring it back, and any other disk or node that `p2pfs-cli status` names. Then mount it where it "
            "was, and the new disk elsewhere, and run `disk replace` again.",
            f"Only if it is gone for good, give up what it alone had: unmount it, run `p2pfs-cli disk forget {self.id}`"
            ", and then this command again.",
        ]))


def _find(node: LocalNode, name: str) -> tuple[str, str]:
    def is_named(path: str) -> bool:
        return path in paths or os.path.realpath(path) in paths

    settings = node.settings
    given = {os.path.abspath(name), os.path.realpath(name)} if name else set()
    paths = given | {os.path.join(it, FOLDER) for it in given}
    named = [it for it in settings.known if it.id == name] or [it for it in settings.known if is_named(it.path)]
    if len(current := [it for it in named if it.mode != "forgotten"]) > 1:
        ids = " or ".join(it.id for it in current)
        raise errors.Refused(f"several disks were at {name}; name one by its id, {ids}, as in `p2pfs-cli disk ls`")
    if named:
        return (current or named)[0][:2]
    disks = node.disks()
    if any(it.id == "data_dir" and (name == it.id or is_named(it.path)) for it in disks):
        raise errors.Refused(
            f"{name} is the node's data directory. `p2pfs-cli disk add` moves its blocks to a disk, unless it is in "
            "[storage] disks itself; to move all of it, see `p2pfs-cli manual operations`"
        )
    if listed := next(filter(is_named, settings.listed), None):
        return "", listed
    own = ", ".join(f"{it.path} ({it.state})" for it in disks)
    raise errors.NotFound(f"this node has no disk {name!r}, only {own}. Run this on the machine that has the disk")
