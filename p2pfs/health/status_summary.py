"""Arranges a status for people: each cause once, with its remedy, what the data survives, and the work in hand.

The command line, the alerts and the console all show this. Reasons arrive as text, also from other versions. One that
is not recognized here is shown whole, as a problem.
"""

import itertools
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from p2pfs.disk_health.problems import device_groups, has_wrong_owner, shared_device_text, unmounted_nodes
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.json_records import decode
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.health.tolerance import Away, Majority, least
from p2pfs.repair.audit.audit_counts import AuditCounts

_AUDITING = (
    r"the audit has not caught up|.* is still indexing its stripes;|some content was unreadable during the last audit"
    r"|.* (is still checking that each of its blocks is on enough disks|the first audit is still running)$"
)
_UNCOUNTED = re.compile(rf"no answer from |{_AUDITING}")
_ACTIVITY = re.compile(rf"rebalancing(:| the disks of )|being restored:|converting [^;]*$|{_AUDITING}")
_COUNT = r"[\d,]+ (block|stripe)s? "
_LAST_COPY = r"only one replica left|on only one disk of |would not survive the loss"
_FEW_COPIES = r"under-replicated|on too few disks of "
_REDUNDANCY = re.compile(rf"{_COUNT}[^;]*({_LAST_COPY}|{_FEW_COPIES}|would survive fewer losses)")
_LOSS = re.compile(rf"{_COUNT}[^;]*(on no (available disk|member)|cannot be rebuilt);")
_EFFECT = re.compile(
    rf"{_COUNT}|\d+ of \d+ replicas|\d+ replicas are configured|too few disks or nodes are up"
    r"|parity \S+ needs \d|garbage collection is paused on \S+(?=: \d+ roots cannot be read)|\S+ cannot read \d+ block"
)
"""What follows from an absent node or disk, and has no remedy of its own then."""
_WITHOUT_DISKS = re.compile(r"on \S+, no disk in |\S+ cannot copy its metadata to any of its disks")
_FIRST_CLAUSE = re.compile(r"(?:\([^()]*\)|[^;]|;(?! ))*")
_NO_SPACE = re.compile(r"\S+ is nearly full|the disks are \d+ % full|stores need \d+ \w+ with free space")
_BLOCK_FILE = re.compile(r"\S*[0-9a-f]{40}[\w.]*")
_DEAD = "dead: "
_DISK_STATES = {"failed": "has failed", "missing": "is missing", "stalled": "does not respond"}


class Issue(NamedTuple):
    """A problem and its remedy. Commands stand between backticks."""

    what: str
    do: str
    is_absence: bool
    """Whether it is about a node or a disk that is away."""
    detail: str = ""
    """The error of the disk, or what happens to the shards of the node."""


class Digest(NamedTuple):
    """The reasons of a status as `issues`, `effects` and `activity`. Absences are the first issues."""

    survival: list[str]
    issues: list[Issue]
    effects: list[str]
    activity: list[str]

    def lines(self) -> Iterator[str]:
        """Yield it as plain text. A phone shows only the beginning, so the cause and the verdict come first."""
        absences = [it for it in self.issues if it.is_absence]
        yield from (f"{it.what}." for it in absences)
        yield from self.survival
        yield from dict.fromkeys(f"{_sentence(it.do)}." for it in absences if it.do)
        yield from (f"  - {it}" for it in dict.fromkeys([*(it.detail for it in absences if it.detail), *self.effects]))
        yield from (f"{it.what}; {it.do}" if it.do else it.what for it in self.issues if not it.is_absence)
        yield from self.activity


class _Advice(NamedTuple):
    reason: str
    action: str


class _Status(NamedTuple):
    verdict: str
    reasons: list[str]
    advice: list[_Advice] | None = None
    disks: list[DiskReport] | None = None


def digest(fields: Mapping[str, Any]) -> Digest:
    """Arrange a response to STATUS, as parsed JSON."""
    status, safety = decode(_Status, fields), decode(Safety, fields)
    reasons = list(dict.fromkeys(status.reasons))
    is_counted = not any(map(_UNCOUNTED.match, reasons))
    dead = [it for it in reasons if it.startswith(_DEAD)]
    away = len(dead) + sum(it.is_unreadable for it in status.disks or ())
    # Nothing may be given up while it has, or may have, the last copies of something.
    is_needed = status.verdict == "lost" or safety.has_unreachable or (away > 1 and not is_counted)
    absences = dict(_disk_issues(status, reasons, safety, is_needed)) | {it: _dead_node(it, is_needed) for it in dead}
    result, no_space = Digest([], list(dict.fromkeys(absences.values())), [], []), []
    for reason in (it for it in reasons if it not in absences):
        issue = _issue(reason)
        if _ACTIVITY.match(reason):
            result.activity.append(issue.what)
        elif _is_effect(reason, status, bool(absences)):
            result.effects.append(issue.what.partition(": ")[0])
        elif _NO_SPACE.match(reason):
            no_space.append(issue.what.partition(": ")[0])  # without its raw bytes, which are not what fits
        else:
            result.issues.append(issue)
    if no_space:
        remedy = "add a disk or a node, remove something, or raise `[storage] max_size` if it is set"
        result.issues.append(Issue("; ".join(no_space), remedy, False))
    if safety.nodes == 1 and unmounted_nodes(status.disks or ()):  # without any disk, they all say the same
        result = result._replace(effects=[], activity=[])
    lacks = "\n".join(filter(lacks_redundancy, reasons))
    result.survival.extend(safety_sentences(
        safety, status.verdict, is_counted=is_counted,
        has_other_problems=not all(it.is_absence for it in result.issues),
        has_last_copies=bool(re.search(_LAST_COPY, lacks)), has_few_copies=bool(re.search(_FEW_COPIES, lacks)),
        has_absent_disks=any(it.is_unreadable for it in status.disks or ()),
    ))
    if status.verdict == "degraded" and not (result.survival or result.issues or result.effects or is_counted):
        result.survival.append("No fault is known, but the data is still being checked. There is nothing to do.")
    if safety.away:
        result.survival.append(f"{_are(safety.away.members)} away, which is no fault with `always_on = no`.")
    return result


def lacks_redundancy(reason: str) -> bool:
    """Return whether a reason counts blocks or stripes that can be read, but survive fewer losses than they should."""
    return bool(_REDUNDANCY.match(reason))


def doubts_redundancy(reason: str) -> bool:
    """Return whether a reason counts data that lacks anything, or says that the counts are incomplete."""
    return bool(re.match(_COUNT, reason) or _UNCOUNTED.match(reason))


def cause_of(reason: str) -> str:
    """Return what a reason reports, without its remedy. The result is empty for work in hand and harmless effects."""
    if not _LOSS.match(reason) and any(it.match(reason) for it in (_ACTIVITY, _EFFECT, _WITHOUT_DISKS)):
        return ""
    return _BLOCK_FILE.sub("a block", (_dead_node(reason, False) if reason.startswith(_DEAD) else _issue(reason)).what)


def _is_effect(reason: str, status: _Status, has_absence: bool) -> bool:
    actions, disks = {it.action for it in status.advice or () if it.reason == reason}, status.disks or ()
    if _LOSS.match(reason) or "store-again" in actions:  # a loss, unless an absent disk has the blocks
        return any(it.is_unreadable for it in disks) and has_absence
    if _WITHOUT_DISKS.match(reason):
        return bool(unmounted_nodes(disks))
    return bool(_EFFECT.match(reason)) if has_absence else lacks_redundancy(reason) and actions <= {"wait"}


def _issue(reason: str) -> Issue:
    what = next(_FIRST_CLAUSE.finditer(reason))[0]
    return Issue(what, reason[len(what) + 2 :], False)


def _dead_node(reason: str, is_needed: bool) -> Issue:
    what, takeover, *_ = *reason.removeprefix(_DEAD).split("; "), ""
    do = "bring it back; `p2pfs-cli doctor` on its machine shows the cause. If it is gone, "
    do += "see `p2pfs-cli manual recovery` first" if is_needed else "forget it and add another"
    return Issue(f"{what} is dead", do, True, takeover)


def _disk_issues(status: _Status, reasons: list[str], safety: Safety, is_needed: bool) -> Iterator[tuple[str, Issue]]:
    """Yield the reason of each absent disk with its issue. Disks with a common cause have the same one."""
    disks = [it for it in status.disks or () if it.id and it.state in _DISK_STATES]
    unmounted = unmounted_nodes(status.disks or ())
    for disk in disks:
        start = f"{disk.title} is {disk.state} ("
        if (reason := next((it for it in reasons if it.startswith(start)), None)) is None:
            continue
        of_node, on_node = (f" of {disk.node}", f" on {disk.node}") if safety.nodes > 1 else ("", "")
        do = reason.partition(f"({disk.reason}); ")[2] or _issue(reason).do
        own = [it for it in disks if it.node_id == disk.node_id]
        if disk.node_id in unmounted and (has_wrong_owner(disk) or not any(map(has_wrong_owner, own))):
            yield reason, _all_disks(own, of_node, on_node)
            continue
        if is_needed and not has_wrong_owner(disk):
            do = (
                "do not erase or forget any disk: mount it again, as with `mount -a`. If that fails, look at its "
                "cables and at `dmesg`, and see `p2pfs-cli manual recovery`"
            )
        elif do.endswith("`"):
            do += on_node
        what = f"Disk {disk.path}{of_node}{disk.hardware and f' ({disk.hardware})'} {_DISK_STATES[disk.state]}"
        yield reason, Issue(what, do, True, _BLOCK_FILE.sub("a block", disk.reason))


def _all_disks(disks: list[DiskReport], of_node: str, on_node: str) -> Issue:
    if commands := [it for disk in filter(has_wrong_owner, disks) for it in re.findall(r"`(.+?)`", disk.reason)[:1]]:
        do = f"run `{' && '.join(dict.fromkeys(commands))}`{on_node}"
        return Issue(f"The disks{of_node} belong to another user", do, True)
    do = f"mount the disks that hold {', '.join(it.path for it in disks)}; the node then uses them by itself"
    return Issue(f"None of the {len(disks)} disks{of_node} is mounted", do, True)


def _sentence(text: str) -> str:
    return text[:1].upper() + text[1:]


class _Parity(NamedTuple):
    code: str
    survives: Survival | None


class Safety(NamedTuple):
    """The fields of a response to STATUS that concern redundancy. A node that cannot tell its status has none."""

    members: dict[str, int] | None = None
    replicas: int = 0
    replicas_possible: int = 0
    replicas_kept: int | None = None
    """The same for what is stored already: a full disk takes no new block, but keeps the old ones."""
    scarce_pins: int | None = None
    health: AuditCounts | None = None
    stripes: StripeCounts | None = None
    parity: _Parity | None = None
    disks: list[DiskReport] | None = None
    zones: int | None = None
    majority: Majority | None = None
    away: Away | None = None

    @property
    def shared_drives(self) -> list[list[DiskReport]]:
        """The groups of disks that are on one drive, the largest first."""
        groups = device_groups(it for it in self.disks or () if it.state != "drained")
        return sorted((it for it in groups if len(it) > 1), key=len, reverse=True)

    def in_drives(self, survival: Survival) -> Survival:
        """Return what is certain to be survived, since the loss of a drive may be that of several disks."""
        sizes = [*map(len, self.shared_drives), *[1] * survival.disks]
        drives = sum(lost <= survival.disks for lost in itertools.accumulate(sizes))
        return survival._replace(disks=min(survival.disks, max(drives, survival.nodes)))

    @property
    def nodes(self) -> int:
        """The number of members."""
        return sum(count for state, count in (self.members or {}).items() if state != "left")

    @property
    def has_unreachable(self) -> bool:
        """Whether some data is only on nodes or disks that are away."""
        return bool((self.health and self.health.silent_blocks) or (self.stripes and self.stripes.unreachable))


def safety_sentences(
    status: Safety, verdict: str, *, is_counted: bool, has_last_copies: bool, has_few_copies: bool,
    has_absent_disks: bool, has_other_problems: bool,
) -> Iterator[str]:
    """Yield what is known from the audits of the blocks. Bad news counts at once, good news only if `is_counted`."""
    stripes = status.stripes or StripeCounts()
    if verdict == "lost":
        yield "Some data cannot be read without the absent disks." if has_absent_disks else "Some data is lost."
    elif status.has_unreachable:
        yield "Some data cannot be read at the moment."
    elif has_last_copies:
        is_readable = is_counted and not has_other_problems  # such as a ledger without a majority
        yield f"{'All data can be read, but another' if is_readable else 'Another'} failure would lose data."
    elif verdict == "at-risk" or (verdict != "healthy" and not is_counted):
        return
    elif has_few_copies or stripes.degraded:
        # Only this much is known: the audits do not count how many copies the short blocks have, if it is not one.
        data = "Your data" if status.replicas > 1 and not status.scarce_pins else "Data with redundancy"
        majority = status.majority if status.nodes > 1 else None
        if status.shared_drives or status.away:
            yield "All data can be read."
        elif majority and majority.disks == 0:
            yield f"{data} is safe: one more lost disk would lose none of it."
        else:
            yield f"{data} is safe, and survives the loss of one more disk."
        if majority and not majority.nodes:
            yield f"But the loss of one more node can stop the buckets: they {_need(majority)}."
    else:
        yield from _full_redundancy(status, stripes.survival)
    yield from (f"{shared_device_text(it)}." for it in status.shared_drives)


def _full_redundancy(status: Safety, audited: Survival | None) -> Iterator[str]:
    def survives(it: Survival) -> str:
        it = status.in_drives(it)
        text = f"survives {it.text}" if it.disks > 0 else "does not survive the loss of a disk"
        return text.replace("a whole node", "this machine") if status.nodes == 1 else text

    policy = Redundancy.parse(status.parity.code) if status.parity else Redundancy.of_replicas(status.replicas)
    if status.parity and status.parity.survives:
        survival = status.parity.survives
    else:
        replicas = status.replicas_kept or status.replicas_possible  # an older node tells only the latter
        policy = Redundancy.of_replicas(max(1, min(policy.replicas, replicas)))
        alive = (status.members or {}).get("alive", 1)
        nodes = max(0, min(policy.parity, alive - 1))
        is_spread = status.health and not (status.health.missing_blocks or status.health.displaced_blocks)
        survival = Survival(policy.parity, nodes, max(0, min(nodes, (status.zones or 1) - 1)) if is_spread else 0)
    has_less = audited and not audited.covers(survival if policy.is_coded else survival._replace(zones=0))
    has_both = status.parity and not policy.is_coded and audited and not has_less
    blocks = least([survival, *([status.away.survives] if status.away else [])])
    if audited and not has_less:
        blocks = least([blocks, audited])
    # A single machine has copies of its ledger on its disks.
    majority = status.majority if status.nodes > 1 else None
    both = majority.cap(blocks) if majority else blocks
    data = f"{'For now, data' if status.away else 'Data'} with {'parity or ' * bool(has_both)}{policy.title}"
    if blocks.disks and not both.disks:
        yield f"{data} would become unavailable if one more node failed."
    elif status.away and not blocks.disks:
        yield f"{data} can be read, but may not survive the loss of a disk."
    else:
        yield f"{data} {survives(both)}."
    if majority and both != blocks:
        yield _voters_limit(majority, status.in_drives(blocks))
    if audited and has_less:
        less = least([audited, blocks]) if status.away else audited
        yield f"Some data has less redundancy: it {survives(majority.cap(less) if majority and both.disks else less)}."
    if count := status.scarce_pins:
        yield f"{count:,} {'pin has' if count == 1 else 'pins have'} fewer replicas; `p2pfs-cli raise` adds them."


def _voters_limit(majority: Majority, blocks: Survival) -> str:
    need, alone = _need(majority), blocks.text
    if majority.cap(blocks)._replace(zones=blocks.zones) == blocks:
        need += f", and too many are in the zone {majority.largest_zone}"
        alone = f"the loss of any {blocks.zones} zone{'s' * (blocks.zones > 1)}"
    return f"The voters limit this: buckets {need}. The blocks alone survive {alone}."


def _need(majority: Majority) -> str:
    voters = f"{majority.needed} of their {majority.voters} voters" if majority.voters > 1 else "their only voter"
    return f"need {voters}" + (f", and {_are(majority.down)} down" if majority.down else "")


def _are(names: list[str]) -> str:
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"
