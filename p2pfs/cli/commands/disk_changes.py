"""Implements `disk add` and `disk replace`, which also work on the files of the node's machine.

Each step follows from the disk's state, so that the command goes on after an interruption, or if the disk dies midway.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors
from p2pfs.admin.status_verbs import Status
from p2pfs.cli.commands import forget_warnings
from p2pfs.cli.invocation import Invocation, plural, size
from p2pfs.cli.output import ProgressStep, Stall
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.json_records import encode
from p2pfs.health.status_summary import digest
from p2pfs.setup import config_file, new_disks
from p2pfs.setup.new_disks import FOLDER, disk_id
from p2pfs.setup.service_user import is_service_config

POLL_S = 1.0
RECOUNT_S = 60.0
"""A stripe whose blocks have moved between a node's disks counts as weak until its next check, within half of this."""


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
    status = node.wait_for_repair("fill", disk.id)
    verdict, text = status.verdict, "Done. The status is healthy."
    if verdict != "healthy":
        text = "\n  ".join([f"{disk.path} is in use, but the status is {verdict}:", *digest(encode(status)).lines()])
    node.call.output.result({"id": disk.id, "path": disk.path, "verdict": verdict}, text)
    return int(verdict != "healthy")


class LocalNode:
    """The node on this machine. Creating this reloads it, so that `settings` agree with its file and the mounts."""

    def __init__(self, call: Invocation) -> None:
        self.call = call
        self._said: set[str] = set()
        self.settings = call.client.reload_disks()
        if os.geteuid() not in (0, self.settings.uid):
            raise errors.Refused("the node runs as another user; run this command with sudo")

    @property
    def is_service(self) -> bool:
        """Whether it runs in the service's sandbox."""
        return is_service_config(Path(self.settings.file))

    def say(self, text: str) -> None:
        """Tell a person about a step, once."""
        if text not in self._said and not self.call.output.is_json and not self.call.options["--quiet"]:
            self._said.add(text)
            self.call.output.result({}, text)

    def disks(self) -> list[DiskReport]:
        """Return its disks as they are now, without a forgotten one that it has yet to close."""
        forgotten = {it.id for it in self.settings.known if it.mode == "forgotten"}
        return [it for it in self.call.client.disks(cluster=False) if it.id not in forgotten]

    def hangs_at(self, path: str) -> bool:
        """Return whether it waits for a disk at this path, even a forgotten one. It sees no other there meanwhile."""
        return any(it.path == path and it.state == "stalled" for it in self.call.client.disks(cluster=False))

    def disk(self, id: str) -> DiskReport | None:
        """Return a disk, or None if it is forgotten."""
        return next((it for it in self.disks() if it.id == id), None)

    def reload(self) -> None:
        """Have it look at its disks again, and take the blank ones."""
        self.settings = self.call.client.reload_disks()

    def set_listed(self, path: str, is_listed: bool) -> None:
        """Add a directory to `[storage] disks`, or remove it, and reload. Raises Refused if the file cannot change."""
        def wanted() -> list[str]:
            return [it for it in self.settings.listed if it != path] + [path] * is_listed

        def refusal(reason: str, then: str) -> errors.Refused:
            return errors.Refused(f"{reason}. Set it to `{', '.join(wanted())}` there, {then}run this command again")

        if (path in self.settings.listed) != is_listed:
            if not (name := self.settings.file):
                raise refusal("the node takes [storage] disks from -o or its environment", "restart the node, and ")
            try:
                with config_file.locked(name) as file:
                    self.reload()  # another command may have changed the list meanwhile
                    config_file.write_option(file, "storage.disks", wanted())
            except (OSError, errors.UsageError) as error:
                reason = getattr(error, "strerror", None) or error
                raise refusal(f"cannot change [storage] disks in {name}: {reason}", "and ") from None
        self.reload()

    def wait(self, step: Callable[[], ProgressStep | None]) -> None:
        """Show the progress that `step` returns, until that is None."""
        with self.call.output.steps(lambda it: it) as show:
            while (progress := step()) is not None:
                if show is not None:
                    show(progress)
                time.sleep(POLL_S)

    def wait_for_repair(self, label: str, new_id: str) -> Status:
        """Wait until the node has copied and rebuilt what it can, and show how the new disk fills.

        Blocks do not move while buckets are closed, as after a restore. That needs the operator, so it ends the wait.
        """
        status, changed_at, stall = self.call.client.status(), time.monotonic(), Stall()

        def step() -> ProgressStep | None:
            nonlocal status, changed_at
            before, status = status, self.call.client.status()
            if _is_busy(status) or _weak_stripes(status) != _weak_stripes(before):
                changed_at = time.monotonic()
            if not _is_busy(status) and (not _weak_stripes(status) or time.monotonic() > changed_at + RECOUNT_S):
                return None
            done = sum(it.used_bytes for it in status.disks or () if it.id == new_id)
            if stall.has_lasted((done, _progress(status, "disks"))) and _is_held_up(status):
                return None
            return ProgressStep(label, done, done + status.left_bytes if status.left_bytes else None)

        self.wait(step)
        return status


def _weak_stripes(status: Status) -> int:
    return status.stripes.degraded + status.stripes.at_risk if status.stripes else 0


def _progress(status: Status, worker: str) -> str:
    return next((it.progress for it in status.workers or () if it.name == worker), "")


def _is_held_up(status: Status) -> bool:
    is_passing = any(it.action == "wait" for it in status.advice or ())
    return bool(_progress(status, "horizon")) and status.verdict != "healthy" and not is_passing


def _is_busy(status: Status) -> bool:
    """Work that waits for a person, such as for another disk, does not count: it has no time to go."""
    return (
        (status.audit is not None and not status.audit.is_current)
        or bool(_progress(status, "disks"))
        or (status.verdict != "healthy" and any(it.action == "wait" for it in status.advice or ()))
        or (bool(status.left_bytes) and status.time_to_go_s is not None)
    )


class NewDisk:
    """Takes a mounted disk into use, in repeatable steps. Creating this changes nothing. Raises UsageError, Refused."""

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


class OldDisk:
    """Takes a disk out of use: copies what it can still give, and forgets it only if no file needs it.

    It is named by its id, path or mount point. Creating this changes nothing. Raises NotFound, Refused.
    """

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
        self._node.wait_for_repair("copy", new_id)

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
