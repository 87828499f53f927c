"""Tests the digest of a status against the reasons that nodes and `doctor` really give."""

import ast
from pathlib import Path
from typing import Any

import pytest

import p2pfs
from p2pfs.admin.status_verbs import Facts
from p2pfs.client.doctor import beyond_status, findings
from p2pfs.disk_health.problems import DiskCopies, copy_problems, disk_problems
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import DownMember
from p2pfs.formats.stripes.status_records import Backlog, StripeCounts, Survival
from p2pfs.health.health import Health, evaluate
from p2pfs.health.node_shortage import Shortage
from p2pfs.health.status_summary import Digest, digest
from p2pfs.health.stripe_health import stripe_problems
from p2pfs.health.tolerance import Away, Majority
from p2pfs.health.verbs import Parity
from p2pfs.repair.audit.audit_counts import AuditCounts

HEALTHY = Health("healthy", (), 0, 0)
DISK = DiskReport("a", "1", "d1", "/mnt/b", "failed", "read error; twice")


def digest_of(health: Health = HEALTHY, nodes: int = 1, **fields: Any) -> Digest:
    usual = {"parity": None, "stripes": None, "scarce_pins": 0, "replicas": 3, "replicas_possible": 3}
    fields = usual | fields | {"verdict": health.verdict, "reasons": health.reasons, "members": {"alive": nodes}}
    advice = [{"reason": reason, "action": it.action} for reason, it in health.advice]
    return digest({"advice": advice, "disks": [encode(DISK)]} | {key: encode(it) for key, it in fields.items()})


def with_disks(disks: list[DiskReport], *problems: Any, **fields: Any) -> Digest:
    health = evaluate({}, [], [], 3, 3, 1, True, problems=[*problems, *disk_problems(disks)])
    return digest_of(health, disks=disks, **fields)


@pytest.mark.parametrize(("fields", "text"), [
    ({}, "3 replicas survives the loss of any 2 disks, but not of this machine."),
    ({"replicas_possible": 1}, "1 replica does not survive the loss of a disk."),
    ({"nodes": 2}, "any 2 disks, or any 1 node."),
    ({"nodes": 7, "parity": Parity("4+2", Survival(2, 2, 2))}, "parity 4+2 survives the loss of any 2 nodes."),
    ({"nodes": 3, "parity": Parity("4+1", None)}, "2 replicas survives the loss of any 1 node."),
    ({"stripes": StripeCounts(1, survival=Survival(1, 0, 0))}, "less redundancy: it survives the loss of any 1 disk"),
    ({"scarce_pins": 2}, "2 pins have fewer replicas"),
])
def test_what_the_data_survives(fields: dict[str, Any], text: str) -> None:
    assert text in digest_of(**fields).survival[-1]


THREE, FIVE = Majority(3, [], 1, 1, 1, "x"), Majority(5, [], 2, 2, 2, "x")
LIMIT = "The voters limit this: buckets need"


@pytest.mark.parametrize(("fields", "sentences"), [
    ({"majority": FIVE}, ["Data with 3 replicas survives the loss of any 2 nodes."]),
    ({"majority": THREE}, [
        "Data with 3 replicas survives the loss of any 1 node.",
        f"{LIMIT} 2 of their 3 voters. The blocks alone survive the loss of any 2 nodes.",
    ]),
    ({"majority": THREE._replace(disks=None)}, ["survives the loss of any 2 disks, or any 1 node.", LIMIT]),
    ({"majority": Majority(5, ["e"], 1, 1, 1, "x")}, ["any 1 node.", f"{LIMIT} 3 of their 5 voters, and e is down."]),
    ({"majority": Majority(2, [], 0, 0, 0, "x")}, ["would become unavailable if one more node failed.", LIMIT]),
    ({"majority": Majority(1, [], None, 0, 0, "x"), "nodes": 1}, ["any 2 disks, but not of this machine."]),
    ({"zones": 2}, ["any 2 nodes, or any 1 zone."]),
    ({"zones": 2, "health": AuditCounts(missing_blocks=1)}, ["any 2 nodes."]),
    ({"zones": 2, "majority": FIVE._replace(zones=0)}, [
        "any 2 nodes.", "and too many are in the zone x. The blocks alone survive the loss of any 1 zone.",
    ]),
    ({"majority": THREE, "away": Away(["v", "w"], Survival(1, 1, 1))}, [
        "For now, data with 3 replicas survives the loss of any 1 node.", "v, w are away",
    ]),
    ({"away": Away(["w"], Survival(0, 0, 0)), "parity": Parity("4+2", Survival(2, 2, 2))}, [
        "parity 4+2 can be read, but may not survive the loss of a disk.", "w is away",
    ]),
])
def test_the_voters_and_absent_members_lower_what_is_survived(fields: dict[str, Any], sentences: list[str]) -> None:
    fields = {"nodes": 5, "zones": 5, "health": AuditCounts(), "disks": []} | fields
    status = {"verdict": "healthy", "reasons": [], "replicas": 3, "replicas_possible": 3} | fields
    result = digest({key: encode(it) for key, it in status.items()} | {"members": {"alive": fields["nodes"]}})
    assert all(part in whole for part, whole in zip(sentences, result.survival, strict=True)) and not result.issues


def test_degraded_data_is_not_said_to_survive_the_loss_of_a_needed_voter() -> None:
    health = evaluate({"a": AuditCounts(below_blocks=9)}, [DownMember("c", 5)], [], 3, 3, 1, True)
    assert digest_of(health, 3, disks=[], majority=Majority(3, ["c"], 0, 0, 0, "x")).survival == [
        "Your data is safe: one more lost disk would lose none of it.",
        "But the loss of one more node can stop the buckets: they need 2 of their 3 voters, and c is down.",
    ]
    assert digest_of(health, 3, disks=[], away=Away(["w"], Survival(1, 1, 1))).survival[0] == "All data can be read."


@pytest.mark.parametrize(("drives", "fields", "text"), [
    ("aab", {}, "3 replicas survives the loss of any 1 disk, but"),
    ("aaab", {}, "3 replicas does not survive the loss of a disk."),
    ("aabc", {"parity": Parity("3+1", Survival(1, 0, 0))}, "parity 3+1 does not survive the loss of a disk."),
    ("aabcdef", {"parity": Parity("4+3", Survival(3, 0, 0))}, "any 2 disks"),
    ("aaa", {"nodes": 3}, "any 2 nodes."),
    ("aab", {"stripes": StripeCounts(1, survival=Survival(1, 0, 0))}, "less redundancy: it does not survive"),
])
def test_partitions_of_one_drive_are_lost_together(drives: str, fields: dict[str, Any], text: str) -> None:
    disks = [
        DISK._replace(path=f"/{it}{number}", state="ok", device_group="/a0" if it == "a" else None)
        for number, it in enumerate(drives)
    ]
    *promises, reason = with_disks(disks, **fields).survival
    assert text in promises[-1] and reason.startswith("/a0 and /a1 ") and "on one device" in reason
    stripes = StripeCounts(9, degraded=9)
    degraded = with_disks(disks, *stripe_problems(stripes, [], []), stripes=stripes)
    assert degraded.survival == ["All data can be read.", reason]


def test_a_dead_disk_is_named_first_and_its_effects_follow() -> None:
    disk = DISK._replace(
        path="/mnt/my b", reason=f"cannot read /x/1220{'ab' * 32}: I/O error; twice", device="/dev/sdc", model="WD80",
        serial="X1",
    )
    problems = [
        *stripe_problems(StripeCounts(9, at_risk=8), [], [disk.title]),
        *copy_problems("a", [disk], DiskCopies(2, 2, 2)),
    ]
    assert list(with_disks([disk], *problems).lines()) == [
        "Disk /mnt/my b (/dev/sdc, WD80, serial number X1) has failed.",
        "All data can be read, but another failure would lose data.",
        "Replace it: mount a new disk, in its place or at any directory NEW, and run `sudo p2pfs-cli disk replace "
        "'/mnt/my b' NEW`.",
        "  - cannot read a block: I/O error; twice",
        "  - 8 stripes would not survive the loss of one more disk",
        "  - 2 blocks are on only one disk of a",
    ]
    (issue,) = with_disks([disk], *problems, nodes=3).issues
    assert issue.what.startswith("Disk /mnt/my b of a (") and issue.do.endswith("NEW` on a")


def test_a_disk_with_the_last_copies_is_not_to_be_replaced() -> None:
    result = with_disks([DISK], *stripe_problems(StripeCounts(9, lost=1), [], [DISK.title]))
    (issue,) = result.issues
    assert issue.do.startswith("do not erase") and "replace" not in issue.do
    assert (result.survival, result.effects) == (
        ["Some data cannot be read without the absent disks."], ["1 stripe cannot be rebuilt"],
    )


def test_a_loss_without_an_absent_disk_has_its_own_remedy() -> None:
    result = with_disks([], *stripe_problems(StripeCounts(9, lost=1), [], []))
    assert result.survival == ["Some data is lost."] and "disk recover" in result.issues[0].do


def test_disks_of_another_user_are_one_problem() -> None:
    disks = [
        DISK._replace(id=it, path=f"/{it}", reason=f"owned by user 7, not by p2pfs; run `chown -R p2pfs: /{it}`")
        for it in "ab"
    ]
    (issue,) = with_disks(disks).issues
    assert issue[:2] == ("The disks belong to another user", "run `chown -R p2pfs: /a && chown -R p2pfs: /b`")
    assert [it.what[:7] for it in with_disks([*disks, DISK._replace(state="missing")]).issues] == ["The dis", "Disk /m"]
    assert {it.action for problem in disk_problems(disks) for it in problem.advice} == {"inspect"}


def test_a_node_that_cannot_tell_its_status_has_a_digest() -> None:
    assert list(digest({"verdict": "at-risk", "reasons": ["no; look"], "advice": []}).lines()) == ["no; look"]


def test_a_dead_node_is_one_problem_in_status_and_doctor() -> None:
    counts = {"a": AuditCounts(below_blocks=1200)}
    health = evaluate(counts, [DownMember("n10", 5)], ["n3"], 3, 3, 1, True, shortage=Shortage(2, 3, ("n10",)))
    dead, _silent = digest_of(health, disks=[]).issues
    assert dead.what == "n10 is dead" and "forget" in dead.do
    nodes = [Facts(name, name, "1", state="dead") for name in ("n1", "n10")] + [Facts("n3", "3", "1", error="late")]
    assert [it.node for it in beyond_status(findings(nodes), health.reasons)] == ["n1"]


@pytest.mark.parametrize("doubt", [{}, {"is_current": False}, {"unresponsive": ["b"]}, {"unaudited": ["a"]}])
def test_only_a_complete_audit_says_what_degraded_data_survives(doubt: dict[str, Any]) -> None:
    stripes = StripeCounts(9, degraded=9, survival=Survival(1, 0, 0))
    health = evaluate({}, [], replicas=3, achievable=3, rate=1, problems=[*stripe_problems(stripes, [], [])],
                      **{"unresponsive": [], "is_current": True} | doubt)
    text = "Your data is safe, and survives the loss of one more disk."
    assert digest_of(health, stripes=stripes).survival == ([] if doubt else [text])


@pytest.mark.parametrize("below", [0, 2])
def test_copying_and_auditing_are_no_problems(below: int) -> None:
    counts = {"a": AuditCounts(missing_blocks=2, below_blocks=below)}
    result = digest_of(evaluate(counts, [], [], 2, 3, 1, False, unaudited=["a"], problems=[*disk_problems([DISK])]))
    assert (len(result.issues), len(result.effects), len(result.activity)) == (1, 1 + bool(below), 3)


def worded_in(module: str, fragment: str) -> str:
    """Return the f-string with this fragment, with 2 for each value. To run the module would take a cluster."""
    nodes = ast.walk(ast.parse((Path(p2pfs.__file__).parent / module).read_text()))
    templates = (it.values for it in nodes if isinstance(it, ast.JoinedStr))
    texts = ("".join(str(it.value) if isinstance(it, ast.Constant) else "2" for it in parts) for parts in templates)
    (text,) = (it for it in texts if fragment in it)
    return text


@pytest.mark.parametrize(("module", "fragment", "place"), [
    ("health/survey.py", "shards to go", "activity"),
    ("health/parity.py", "too few disks", "effects"),
    ("buckets/redundancy_policies.py", "this cluster has", "effects"),
])
def test_reasons_of_a_running_node_are_recognized(module: str, fragment: str, place: str) -> None:
    health = evaluate({}, [], [], 3, 3, 1, True, problems=[*disk_problems([DISK])])
    result = digest_of(health._replace(reasons=(*health.reasons, worded_in(module, fragment))))
    assert len(getattr(result, place)) == len(result.issues) == 1


def test_a_node_that_only_checks_asks_for_nothing() -> None:
    def survival(**doubt: Any) -> list[str]:
        return digest_of(evaluate({}, [], **{"unresponsive": []} | doubt, replicas=3, achievable=3, rate=1,
                                  is_current=False, unaudited=["a"])).survival

    assert survival()[0].endswith("There is nothing to do.") and not survival(unresponsive=["b"])


def test_other_reasons_are_kept_whole() -> None:
    reasons = ("7 blocks are haunted; call; wait", Backlog(2, 9).text, Backlog(2, 9, "no space").text)
    result = digest_of(HEALTHY._replace(reasons=reasons))
    assert result.issues[0][:2] == ("7 blocks are haunted", "call; wait") and result.activity == [reasons[1]]


def test_lack_of_space_is_one_problem() -> None:
    reasons = (
        worded_in("admin/status.py", "are left; add"), worded_in("health/space.py", "% full"),
        worded_in("health/space.py", "stores need"), worded_in("disk_health/problems.py", "stores need"),
    )
    (issue,) = digest_of(HEALTHY._replace(reasons=reasons)).issues
    assert issue.what.startswith("2 is nearly full; the disks are") and "add a disk" in issue.do
