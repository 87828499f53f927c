"""The node on this machine, as `disk add` and `disk replace` see it: its list of disks, and the work on them."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors
from p2pfs.cli.invocation import Invocation
from p2pfs.cli.output import ProgressStep
from p2pfs.cli.stalls import Stall
from p2pfs.client.reports import Status
from p2pfs.core.disk_report import DiskReport
from p2pfs.setup import config_file
from p2pfs.setup.service_user import is_service_config

POLL_S = 1.0
RECOUNT_S = 60.0
"""A stripe whose blocks have moved between a node's disks counts as weak until its next check, within half of this."""


class LocalNode:
    """Creating it reloads the node, so that `settings` agree with its file, and with what is mounted now."""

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

    def settle(self, label: str, new_id: str) -> Status:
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
