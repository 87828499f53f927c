"""An operator who does what `status`, `doctor` and a refused start advise, as far as the hardware allows."""

import logging
import random
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import gevent

from devtools.sim.cluster import HOUR_S, Cluster
from devtools.sim.drives import Drive
from devtools.sim.loop import LOOP
from devtools.sim.machines import MIB, Machine
from devtools.sim.runner import fail
from p2pfs import errors
from p2pfs.admin.status_verbs import Remedy, Status
from p2pfs.disks.set.registry import read_marker

log = logging.getLogger("sim")

AGAIN_S = 3.0
"""How long a remedy gets to work before the same reason is answered again."""
SHOPPING_S = 2.0
"""How long a reason must stand before hardware is added."""
GIVE_UP_S = HOUR_S
"""The same before data is given up, if other members may still have it."""
MAX_DRIVES, MAX_STARTS = 17, 3

_SENTENCES = (
    (r"; empty the directory to use it here", "erase", ""),
    (r"^dead: |^it is dead", "bring-back-node", ""),
    (r"`(p2pfs-cli disk forget \w+)`", "run", "gone"),
    (r"`(p2pfs-cli recovery-kit FILE)`", "run", ""),
    (r"free (?:up|some) space|add (?:a disk|disks|one|space)|remove something", "add-space", ""),
    (r"`(p2pfs-cli ledger accept-loss)`", "run", "accept-loss"),
    (r"run `p2pfs-node accept`", "accept-catalog", "accept-loss"),
)
"""A pattern, the action that it asks for, and its condition. A group in the pattern is a command."""


def _read_sentence(text: str, node: str = "") -> Iterator[Remedy]:
    """Yield the advice in a text that has none for programs."""
    node = node or next(iter(re.findall(r"\bnode-[a-z]\b(?!/)", text)), "")
    subject = next(iter(re.findall(r"/\S+/bay\d+/\w+", text)), "")
    for pattern, action, only_if in _SENTENCES:
        if match := re.search(pattern, text):
            yield Remedy(text, action, node, subject, shlex.split(match[1]) if match.groups() else [], only_if)
    if text.startswith("dead: "):
        yield Remedy(text, "run", "", "", ["p2pfs-cli", "forget", node], "gone")


def advice_of_status(status: Status) -> Iterator[Remedy]:
    """Yield the advice for each reason, the best first."""
    for reason in dict.fromkeys([*status.reasons, *(it.reason for it in status.advice)]):
        yield from (own := [it for it in status.advice if it.reason == reason])
        if all(it.action == "inspect" for it in own):
            yield from _read_sentence(reason)


def advice_of_doctor(machine: Machine) -> Iterator[Remedy]:
    """Yield the advice of each finding."""
    for finding in machine.cli("--json", "doctor", code=None).json["findings"]:
        if not finding["what"].startswith("stored data is"):
            yield from _read_sentence(f"{finding['what']}; {finding['do']}", finding["node"])


def reload(machine: Machine) -> None:
    """Have the node apply its configuration, if it runs."""
    if machine.is_running:
        machine.reload()
        gevent.sleep(1)


class Operator:
    """Follows advice, and checks after each remedy that it has lost nothing."""

    def __init__(self, cluster: Cluster, rng: random.Random, remove: Callable[[float], None]) -> None:
        """`remove` removes a share of the content."""
        self._cluster, self._rng, self._remove = cluster, rng, remove
        self._seen_at: dict[str, float] = {}
        self._again_at: dict[str, float] = {}
        self.spare: list[Drive] = []
        """The disks of former nodes, which may be disposed of once `status` is healthy."""

    def start(self, machine: Machine) -> None:
        """Start a node, after stopping it if it runs. If it refuses, try the commands that it names."""
        if machine.is_running:
            machine.stop()
        for _ in range(MAX_STARTS):
            try:
                return machine.start()
            except errors.P2pfsError as error:
                log.info("--- %s refuses to start: %s", machine, refusal := str(error))
            is_done = any(self._run(machine, shlex.split(it)) for it in re.findall(r"`(p2pfs-node [^`]+)`", refusal))
            self._cluster.promises.check("advice", f"{machine} was restored")
            if not is_done:
                break
        return fail("starts", f"{machine} does not start: {refusal}")

    def follow(self, advice: Iterable[Remedy], is_patient: bool = True) -> None:
        """Apply the first remedy that is possible and due.

        Remedies that give up data come last. The operator has stayed within the promises, so they must lose nothing.
        """
        now, advice, waiting = LOOP.time, sorted(advice, key=lambda it: it.only_if == "accept-loss"), set()
        self._seen_at = {key: self._seen_at.get(key, now) for key in map(_topic, advice)}
        for one in advice:
            if (topic := _topic(one)) in waiting or (remedy := self._remedy(one)) is None:
                continue
            kind, patience_s = ("add", SHOPPING_S * is_patient) if one.action.startswith("add-") else (topic, 0.0)
            if one.only_if == "accept-loss" and len(self._cluster.machines) > 1:
                patience_s = GIVE_UP_S
            if one.action == "wait" or now < max(self._seen_at[topic] + patience_s, self._again_at.get(kind, 0)):
                waiting.add(topic)
                continue
            log.info("--- %s, because %s", one.action, one.reason)
            remedy()
            self._again_at[kind] = LOOP.time + AGAIN_S
            self._cluster.promises.check("advice", f"the operator has followed {one}")
            return

    def _is_gone(self, advice: Remedy) -> bool:
        """Return whether no node is merely down, and the disk that a command names by its id exists nowhere."""
        markers = (read_marker(str(it.path)) for it in self._cluster.drives)
        return all(it.is_running for it in self._cluster) and not any(it.disk in advice.command for it in markers if it)

    def _remedy(self, advice: Remedy) -> Callable[[], object] | None:
        """Return what carries out the advice, or None if that is impossible or its condition does not hold."""
        cluster, bay = self._cluster, Path(advice.subject)
        named = next((it for it in cluster if it.name == advice.node), None)
        if (advice.node and not named) or (advice.only_if == "gone" and not self._is_gone(advice)):
            return None
        machine = named or cluster.running[0]
        drive = machine.bays.get(bay)
        remedies: dict[str, tuple[object, Callable[[], object]]] = {
            "wait": (True, bool),
            "run": (machine.is_running, lambda: self._run_advice(machine, advice.command, bay)),
            "run-stopped": (True, lambda: self._run_advice(machine, advice.command, bay)),
            "restart-node": (True, lambda: self.start(machine)),
            "bring-back-disk": (drive in cluster.drives and bay not in machine.mounted, lambda: machine.insert(drive)),
            "bring-back-node": (not machine.is_running, lambda: self.start(machine)),
            "add-disk": (len(cluster.drives) < MAX_DRIVES, lambda: self._add_disk(named)),
            "add-space": (True, lambda: self._add_space(named, bay)),
            "erase": (bay in machine.mounted, lambda: (drive.wipe(), reload(machine))),
            "accept-catalog": (machine.is_running, lambda: machine.node_command(
                "accept", "--yes", f"--node={machine.control}", code=None
            )),
        }
        is_possible, remedy = remedies.get(advice.action, (False, bool))
        return remedy if is_possible else None

    def _run_advice(self, machine: Machine, command: list[str], bay: Path) -> None:
        is_done = self._run(machine, command)
        if not machine.is_running:
            self.start(machine)
        elif is_done and command[1:3] == ["disk", "forget"] and bay in machine.bays:
            if bay not in machine.mounted:  # the command says to mount a new disk there, and to reload
                self._cluster.add_drive(machine, self._rng.choice([8, 12, 16, 20]) * MIB, bay)
            reload(machine)
        elif is_done and command[1:3] == ["disk", "recover"]:
            # The reason says to take them out of the list, and the manual to keep them until nothing is at risk.
            for old in [it for it in map(Path, command[3:]) if it in machine.mounted]:
                self.spare.append(drive := machine.bays.pop(old))
                self._cluster.add_drive(machine, drive.size_bytes)
            reload(machine)

    def _run(self, machine: Machine, command: list[str]) -> bool:
        """Run a command on the machine, with its placeholders filled in. Return whether it has succeeded."""
        (program, *words), kit = command, machine.folder / "kit"
        if program == "p2pfs-cli":
            done = machine.cli(*(kit if it == "FILE" else it for it in words), code=None)
        else:
            if machine.is_running:
                machine.stop()
            has_kit = kit.exists() and "FILE" not in words
            done = machine.node_command(*words, *[f"--kit={kit}"] * has_kit, code=None)
            if not done.code:
                machine.options.pop("node.id", None)  # it may be its predecessor again
        log.info("--- %s$ %s: %s", machine, shlex.join(command), done)
        return not done.code

    def _add_disk(self, machine: Machine | None) -> None:
        machine = machine or min(self._cluster.running, key=lambda it: sum(d.size_bytes for d in it.mounted.values()))
        self._cluster.add_drive(machine, self._rng.choice([12, 16, 20]) * MIB)
        reload(machine)

    def _add_space(self, machine: Machine | None, bay: Path) -> None:
        mounted = {key: drive for it in ([machine] if machine else self._cluster) for key, drive in it.mounted.items()}
        drives = [mounted[bay]] if bay in mounted else [*mounted.values()]
        if any(it.ballast_bytes for it in drives):
            for drive in drives:
                drive.ballast_bytes = 0
        elif self._rng.random() < 0.25:
            self._remove(0.4)
        elif tight := [it for it in drives if it.free_bytes < 4 * MIB]:
            for drive in tight:  # as on LVM
                drive.size_bytes += 6 * MIB
        elif len(self._cluster.drives) < MAX_DRIVES:
            self._add_disk(machine)


def _topic(advice: Remedy) -> str:
    """Return the reason without the figures that change while it stands."""
    return re.sub(r"(?<![\w/-])[\d.,]+( ?([KM]iB|m?s|min|h|d)\b)?", "", advice.reason)
