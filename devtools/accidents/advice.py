"""An operator who does what `status`, `doctor` and a refused start advise, as far as the hardware allows."""

from __future__ import annotations

import random
import re
import shlex
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from devtools.accidents.content import Content, Violation
from devtools.accidents.machines import COMMAND_S, FOLDER, Drive, Machine, Site
from devtools.harness.cluster import NODE, clean_environment, run
from p2pfs.store.disks.registry import read_marker

AGAIN_S = 3.0
"""How long a remedy gets to work before the same reason is answered again."""
SHOPPING_S = 2.0
"""How long a reason must stand before hardware is added."""
GIVE_UP_S = 45.0
"""The same before data is given up, if other members may still have it."""
MAX_DRIVES = 14
MAX_STARTS = 3


class Advice(NamedTuple):
    """An entry of `advice` in `status --json`, or what a person reads from a sentence."""

    reason: str
    action: str
    node: str = ""
    subject: str = ""
    command: tuple[str, ...] = ()
    only_if: str = ""


_SENTENCES = (
    (r"; empty the directory to use it here", "erase", ""),
    (r"mount it at a path", "bring-back-disk", ""),
    (r"^dead: |^it is dead", "bring-back-node", ""),
    (r"`(p2pfs-cli disk forget \w+)`", "run", "gone"),
    (r"`(p2pfs-cli recovery-kit FILE)`", "run", ""),
    (r"free (?:up|some) space|add (?:a disk|disks|one|space)|remove something", "add-space", ""),
    (r"`(p2pfs-cli ledger accept-loss)`", "run", "accept-loss"),
    (r"create the file `catalog\.accept-loss`", "accept-catalog", "accept-loss"),
)
"""A pattern, the action that it asks for, and its condition. A group in the pattern is a command."""


def read_sentence(text: str, node: str = "") -> Iterator[Advice]:
    """Yield the advice in a text that has none for programs: a finding of `doctor`, or a reason for a person."""
    node = node or next(iter(re.findall(r"\bnode-[a-z]\b(?!\.)", text)), "")
    subject = next(iter(re.findall(r"/\S+\.mnt/\d+/\w+", text)), "")
    for pattern, action, only_if in _SENTENCES:
        if match := re.search(pattern, text):
            yield Advice(text, action, node, subject, tuple(shlex.split(match[1])) if match.groups() else (), only_if)
    if text.startswith("dead: "):
        yield Advice(text, "run", "", "", ("p2pfs-cli", "forget", node), "gone")


def advice_of_status(status: dict[str, Any]) -> Iterator[Advice]:
    """Yield the advice for each reason, the best first."""
    given = [Advice(**row)._replace(command=tuple(row["command"])) for row in status.get("advice") or []]
    for reason in dict.fromkeys([*status["reasons"], *(it.reason for it in given)]):
        own = [it for it in given if it.reason == reason]
        yield from own
        if all(it.action == "inspect" for it in own):
            yield from read_sentence(reason)


def advice_of_doctor(machine: Machine) -> Iterator[Advice]:
    """Yield the advice of each finding."""
    for report in machine.node.json("doctor", check=False):
        for finding in report["findings"]:
            if not finding["what"].startswith("stored data is"):
                yield from read_sentence(f"{finding['what']}; {finding['do']}", finding["node"])


class Operator:
    """Follows advice, and checks after each remedy that it lost nothing."""

    def __init__(self, site: Site, content: Content, rng: random.Random, say: Callable[[str], None]) -> None:
        self._site = site
        self._content = content
        self._rng = rng
        self._say = say
        self._seen_at: dict[str, float] = {}
        self._done_at: dict[str, float] = {}
        self._removed: list[Drive] = []

    def start(self, machine: Machine) -> None:
        """Start a node. If it refuses, try the commands that it names. Raises Violation."""
        for _ in range(MAX_STARTS):
            if not (refusal := machine.try_start()):
                return
            self._say(f"{machine.name} refuses to start: {(refusal := refusal.splitlines()[-1])}")
            is_done = any(self._run(machine, shlex.split(it)) for it in re.findall(r"`(p2pfs-node [^`]+)`", refusal))
            self._content.check_promises("advice")
            if not is_done:
                break
        raise Violation("starts", f"{machine.name} does not start: {refusal}")

    def follow(self, advice: Iterable[Advice], is_patient: bool = True) -> bool:
        """Apply the first remedy that is possible and due, and return whether there was one. Raises Violation.

        Remedies that give up data come last. The operator has stayed within the promises, so they must lose nothing.
        """
        now, advice = time.monotonic(), sorted(advice, key=lambda it: it.only_if == "accept-loss")
        self._seen_at = {key: self._seen_at.get(key, now) for key in map(_topic, advice)}
        waiting = set()
        for one in advice:
            if (topic := _topic(one)) in waiting or (remedy := self._remedy(one)) is None:
                continue
            kind, patience_s = ("add", SHOPPING_S * is_patient) if one.action.startswith("add-") else (topic, 0.0)
            if one.only_if == "accept-loss" and len(self._site.machines) > 1:
                patience_s = GIVE_UP_S
            is_early = now < self._seen_at[topic] + patience_s
            if is_early or one.action == "wait" or now < self._done_at.get(kind, 0) + AGAIN_S:
                waiting.add(topic)
                continue
            self._say(f"{one.action}, because {one.reason}")
            remedy()
            self._done_at[kind] = time.monotonic()
            self._content.check_promises("advice")
            return True
        return False

    def destroy_removed(self) -> None:
        """Dispose of the disks of former nodes. Call it when `status` is healthy."""
        while self._removed:
            self._site.destroy(self._removed.pop())

    def _has_disk(self, advice: Advice) -> bool:
        """Return whether the disk that a command names by its id still exists, pulled or at any path."""
        markers = (read_marker(str(it.path / FOLDER)) for it in self._site.drives)
        return any(it.disk in advice.command for it in markers if it)

    def _remedy(self, advice: Advice) -> Callable[[], object] | None:
        """Return what carries out the advice, or None if that is impossible or its condition does not hold."""
        site, bay = self._site, Path(advice.subject)
        machine = site.named(advice.node) if advice.node else site.running[0]
        if machine is None or advice.only_if not in ("", "gone", "accept-loss"):
            return None
        if advice.only_if == "gone" and (self._has_disk(advice) or len(site.running) < len(site.machines)):
            return None
        remedies: dict[str, tuple[object, Callable[[], object]]] = {
            "wait": (True, lambda: None),
            "run": (machine.is_running, lambda: self._run_advice(machine, advice)),
            "run-stopped": (True, lambda: self._run_advice(machine, advice)),
            "restart-node": (True, lambda: self._restart(machine)),
            "bring-back-disk": (bay in machine.pulled, lambda: machine.insert(bay, machine.pulled.pop(bay))),
            "bring-back-node": (not machine.is_running, lambda: self.start(machine)),
            "add-disk": (len(site.drives) < MAX_DRIVES, lambda: self._add_disk(machine if advice.node else None)),
            "add-space": (True, lambda: self._add_space(machine if advice.node else None, bay)),
            "erase": (bay in machine.mounted, lambda: (machine.mounted[bay].erase(), machine.reload())),
            "accept-catalog": (True, lambda: self._accept_catalog(machine)),
        }
        is_possible, remedy = remedies.get(advice.action, (False, lambda: None))
        return remedy if is_possible else None

    def _run_advice(self, machine: Machine, advice: Advice) -> None:
        is_done, bay = self._run(machine, advice.command), Path(advice.subject)
        if not machine.is_running:
            self.start(machine)
        elif is_done and advice.command[1:3] == ("disk", "forget") and bay in machine.bays:
            # The command says to mount a new disk there, and to reload.
            if bay not in machine.mounted:
                machine.insert(bay, self._site.new_drive(size := self._rng.choice([8, 12, 16, 20])))
                self._say(f"  mounts a new drive of {size} MiB at {bay}")
            machine.reload()
        elif is_done and advice.command[1:3] == ("disk", "recover"):
            # The reason says to take them out of the list, and the manual to keep them until nothing is at risk.
            for old in machine.mounted.keys() & {*map(Path, advice.command[3:])}:
                self._removed.append(drive := machine.eject(old))
                del machine.bays[old]
                machine.insert(machine.new_bay(), self._site.new_drive(drive.size_mib))
            self._say("  exchanges those drives for new ones")
            machine.reload()

    def _run(self, machine: Machine, command: Iterable[str]) -> bool:
        """Run a command on the machine, with its placeholders filled in. Return whether it succeeded."""
        program, *arguments = command
        if program == NODE.name:
            machine.stop(is_clean=True)
            arguments = [str(machine.node.config) if it == "FILE" else it for it in arguments]
            folders = [it.removeprefix("--data=") for it in arguments if it.startswith("--data=")]
            if folders and machine.kit.exists():
                arguments.insert(1, f"--kit={machine.kit}")
            done = run(NODE, *arguments, env=clean_environment(), timeout=COMMAND_S)
            if not done.returncode and folders:
                machine.use_data_dir(Path(folders[0]))
        else:
            arguments = [str(machine.kit) if it == "FILE" else it for it in arguments]
            done = machine.node.cli(*arguments, check=False, timeout=COMMAND_S)
        output = done.stdout + done.stderr
        self._say(f"  {machine.name}$ {shlex.join([program, *arguments])} -> {done.returncode}: {output}")
        return not done.returncode

    def _add_disk(self, machine: Machine | None) -> None:
        machine = machine or min(self._site.running, key=lambda it: sum(one.size_mib for one in it.mounted.values()))
        machine.insert(bay := machine.new_bay(), self._site.new_drive(size := self._rng.choice([12, 16, 20])))
        self._say(f"  adds a drive of {size} MiB at {bay}")
        machine.reload()

    def _add_space(self, machine: Machine | None, bay: Path) -> None:
        machines = [machine] if machine else self._site.machines
        drives = {key: drive for it in machines for key, drive in it.mounted.items()}
        drives = {bay: drives[bay]} if bay in drives else drives
        if filled := [it for it in drives.values() if it.ballast.exists()]:
            self._say("  deletes the other program's files")
            for drive in filled:
                drive.ballast.unlink()
        elif self._rng.random() < 0.25:
            self._say(f"  removes {self._content.remove(self._site.running[0], self._rng, 0.4)}")
        elif tight := [it for it in drives.values() if it.is_tight]:
            self._say(f"  enlarges {len(tight)} drives by 6 MiB")
            for drive in tight:
                drive.grow(6)
        elif len(self._site.drives) < MAX_DRIVES:
            self._add_disk(machine)

    def _accept_catalog(self, machine: Machine) -> None:
        (machine.node.data_dir / "catalog.accept-loss").touch()
        self._restart(machine)

    def _restart(self, machine: Machine) -> None:
        machine.stop(is_clean=True)
        self.start(machine)


def _topic(advice: Advice) -> str:
    """Return the reason without the figures that change while it stands."""
    return re.sub(r"(?<![\w/])[\d.,]+( [KM]iB| m?s)?", "", advice.reason)
