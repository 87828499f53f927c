"""Tests the output of the maintenance commands on a terminal, in a pipe and as JSON."""

import json
import threading
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.cli import main
from p2pfs.cli.commands import status as status_command
from p2pfs.cli.commands.ls import date
from p2pfs.cli.commands.maintenance import audit_steps
from p2pfs.cli.commands.pins import _removal_summary
from p2pfs.cli.output import Output, ProgressStep
from p2pfs.client import Client
from p2pfs.client.answers import Listed
from p2pfs.formats.ipld import cid as core_cid
from p2pfs.pins.verbs import Removed
from p2pfs.protocol import wire
from p2pfs.repair.verbs import AuditStep
from tests.unit.cli.runner import Runner, on_terminal
from tests.unit.client import fake_maintenance
from tests.unit.client.fake_node import FakeConnection, FakeNode, fake_cid

MIB = 1024 * 1024
CID = fake_cid(b"x")


@pytest.fixture
def cli(node: FakeNode, capfd: pytest.CaptureFixture[str]) -> Any:
    """A function that runs the CLI in this process and returns (exit code, standard output, standard error)."""
    def cli(*args: str) -> tuple[int, str, str]:
        code = main([f"--node={node.address}", *args])
        return code, *capfd.readouterr()

    return cli


# --- results ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("args", "text"),
    [
        ("audit", "the audit has begun; p2pfs-cli status --verbose shows its progress\n"),
        ("audit --wait", "compared 2 pins, 100 blocks (100 MiB), in 2.5 s\nfetched 12 blocks (12.0 MiB), "
         "released 3 blocks (3.00 MiB), collected 0 blocks; 0 blocks missing\n"),
        ("scrub", "the scrub has begun; p2pfs-cli status --verbose shows its progress\n"),
        ("scrub --wait", "verified 40 blocks (40.0 MiB) in 3.0 s: 2 bad, 2 of them healed\n"),
        ("gc", "collected 5 blocks (5.00 MiB); 1 block (1.00 MiB) unreferenced and waiting for gc_grace to pass\n"),
        ("gc --dry-run", "would collect 5 blocks (5.00 MiB); 1 block (1.00 MiB) unreferenced "
         "and waiting for gc_grace to pass\n"),
        ("drain --wait", "drained: all data is on the other nodes; this node can be stopped\n"),
        ("raise", "2 pins raised to 3 replicas; p2pfs-cli status --verbose shows its progress\n"),
        ("can-stop", "this node can be switched off\n"),
        ("forget b", f"b {'b' * 12} is forgotten\n"),
        ("invite", "p2pfs-join-abc\n"),
        ("token --role=read", "p2pfs-token-abc\n"),
        ("web", "http://127.0.0.1:4880/login?token=p2pfs-token-abc\n"),
    ],
)
def test_command_prints_summary(cli: Any, args: str, text: str) -> None:
    assert cli(*args.split()) == (0, text, "")


def test_restore_undoes_rm(node: FakeNode, cli: Any) -> None:
    cid = node.put(b"x", "name")
    assert cli("rm", "name")[0] == 0
    assert cli("restore", "name") == (0, f"{cid}  name\n", "")
    assert node.pinned == {"name": cid}
    code, output, _ = cli("restore", "name")
    assert (code, output) == (errors.NotFound.exit_code, "")


def test_removed_names_are_listed_for_people_pipes_and_scripts(
    node: FakeNode, cli: Any, run: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cli("ls", "--removed") == (0, "", "")
    cids = {name: node.put(name.encode(), name) for name in ("b", "a", "c")}
    for name in ("b", "a"):
        assert cli("rm", name)[0] == 0
    lines = {name: f"{cids[name]}  {1:>14}  2023-11-15T22:13:20Z  {name}\n" for name in "ab"}
    assert cli("ls", "--removed") == (0, lines["a"] + lines["b"], "")
    assert cli("ls", "--removed", "--sort=name", "--reverse", "[ab]") == (0, lines["b"] + lines["a"], "")
    code, output, error = cli("ls", "--removed", "b", "c", "a")
    assert (code, output) == (errors.NotFound.exit_code, lines["b"] + lines["a"])
    assert "no removed name matches 'c'" in error
    assert [set(row) for row in run.json("ls", "--removed", "a")] == [set(Listed._fields)]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    first, *rows = cli("ls", "--removed")[1].splitlines()
    assert "restore NAME" in first
    assert [row.split()[:5] for row in rows] == [[name, "1", "B", *date(1700086400).split()] for name in "ab"]


def test_restore_pattern_and_dry_run(node: FakeNode, cli: Any, run: Runner) -> None:
    cids = {name: node.put(name.encode(), name) for name in ("x/1", "x/2")}
    for name in cids:
        cli("rm", name)
    code, seen, output = on_terminal(run, "restore", "--dry-run", "x/*")
    assert (code, seen) == (0, "2 versions would be restored\r\n") and output.count(b"\n") == 2
    assert not node.pinned
    assert cli("restore", "x/*") == (0, "".join(f"{cids[name]}  {name}\n" for name in ("x/2", "x/1")), "")
    assert cli("restore", "x/*")[0] == errors.NotFound.exit_code


@pytest.mark.parametrize(
    ("names", "pattern", "says"),
    [
        ("a", None, "back: p2pfs-cli restore a"), ("aa", None, "them back: p2pfs-cli restore a"),
        ("ab", "?", "back: p2pfs-cli restore '?'"), ("ab", None, "back: p2pfs-cli restore NAME"),
        ("aab", "?", "them back: p2pfs-cli restore '?'"),
    ],
)
def test_rm_prints_restore_command(names: str, pattern: str | None, says: str) -> None:
    removed = [Removed(core_cid.CID.parse(CID), name, until=1700000000) for name in names]
    assert _removal_summary(removed, False, pattern).endswith(says)


@pytest.mark.parametrize(
    ("verb", "args", "answer", "code", "says"),
    [
        ("AUDIT", "audit --wait", {"missing_blocks": 2, "missing_bytes": MIB}, 1, "2 blocks (1.00 MiB)"),
        ("AUDIT", "audit --wait", {"unreadable": [CID]}, 1, f"p2pfs-cli explain {CID}"),
        ("AUDIT", "audit --wait", {"held_up": "b: away"}, 0, ""),
        ("AUDIT", "audit", {"missing_blocks": 2}, 0, ""),
        ("SCRUB", "scrub --wait", {"healed_blocks": 1}, 1, "1 of 2 bad not healed"),
        ("SCRUB", "scrub", {"healed_blocks": 1}, 0, ""),
        ("GC", "gc", {"held_up": "b: away"}, 1, "blocked: b: away"),
        ("GC", "gc --dry-run", {"held_up": "b: away"}, 0, "blocked: b: away"),
        ("CANSTOP", "can-stop", {"can_stop": False, "reasons": ["it has the only copy"]}, 1, "it has the only copy"),
        ("CANSTOP", "can-stop", {"remarks": ["stores would fail"]}, 0, ""),
        ("DRAIN", "drain --wait", {"is_drained": False, "left_blocks": 2}, 1, ""),
        ("DRAIN", "drain --wait", {"is_drained": False, "is_draining": False}, 1, ""),
        ("DRAIN", "drain", {"is_drained": False, "left_blocks": 2}, 0, ""),
        ("DRAIN", "drain --wait", {"is_draining": False}, 1, ""),
        ("DRAIN", "drain --cancel", {"is_drained": False, "is_draining": False}, 0, ""),
    ],
)
def test_problems_set_exit_code_and_go_to_stderr(
    node: FakeNode, cli: Any, verb: str, args: str, answer: dict[str, Any], code: int, says: str
) -> None:
    node.responses[verb] |= answer
    exit_code, _, messages = cli(*args.split())
    assert exit_code == code
    assert says in messages if says else messages == ""
    assert cli("-q", *args.split())[2] == messages, "an exit code has its reason, however quiet"
    exit_code, output, _ = cli("--json", *args.split())
    assert exit_code == code
    row = json.loads(output)
    assert row.items() >= answer.items()
    assert "of a later version" not in row


def test_drain_prints_its_state(node: FakeNode, cli: Any) -> None:
    node.responses["DRAIN"] |= {"is_drained": False, "left_blocks": 2, "left_bytes": 2 * MIB}
    assert cli("drain")[1].startswith("draining: 2 blocks (2.00 MiB) left; ")
    assert node.options == {}
    node.responses["DRAIN"] |= {"is_draining": False}
    assert cli("drain", "--cancel")[1] == "not draining: this node keeps its shards\n"
    assert node.options == {"cancel": True}


@pytest.mark.parametrize("cls", [errors.TooFewNodes, errors.Refused, errors.NotFound])
def test_node_error_sets_exit_code(node: FakeNode, cli: Any, cls: type[errors.P2pfsError]) -> None:
    def refuse(conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        raise cls("it would become too small")

    node.hooks["DRAIN"] = node.hooks["FORGET"] = refuse
    for args in (["drain", "--wait"], ["forget", "b"]):
        code, output, messages = cli(*args)
        assert (code, output) == (cls.exit_code, "")
        assert messages == "p2pfs-cli: error: it would become too small\n"


@pytest.mark.trouble
@pytest.mark.parametrize("args", [["drain", "--wait", "--cancel"], ["gc", "--wait"], ["forget"], ["audit", "x"]])
def test_misuse_is_explained(cli: Any, args: list[str]) -> None:
    code, _, messages = cli(*args)
    assert code == 2
    assert f"usage: p2pfs-cli [options] {args[0]}" in messages


# --- status ----------------------------------------------------------------------------------------------


def test_status_of_healthy_cluster(node: FakeNode, cli: Any) -> None:
    code, output, messages = cli("status")
    assert (code, messages) == (0, "")
    assert [line.split()[0] for line in output.splitlines()] == ["healthy", "Data", "nodes", "space", "scrub"]
    lines = cli("status", "--verbose")[1].splitlines()
    assert lines[0] == "healthy"
    assert [line.split()[0] for line in lines[1:]] == [
        "blocks", "replicas", "pins", "audit", "scrub", "space", "members", "node",
    ]
    assert lines[1] == "blocks      100 blocks (100 MiB) live, all fully replicated"


def test_status_lists_workers_on_request(node: FakeNode, cli: Any) -> None:
    node.status["workers"] = [
        {"name": "audit", "state": "running", "progress": "walk 1 of 2", "errors": 0, "last_error": ""},
        {"name": "scrub", "state": "failing", "progress": "", "errors": 3, "last_error": "OSError"},
    ]
    assert "worker" not in cli("status")[1]
    assert cli("status", "--workers")[1].splitlines()[-2:] == [
        "worker      audit: running; walk 1 of 2", "worker      scrub: failing; errors: 3, the last: OSError",
    ]


def status_lines(node: FakeNode, now: float = 1700000060.0) -> list[str]:
    with Client(node.address) as client:
        return list(status_command.status_lines(client.status(), now))


def test_status_shows_losses_and_repair(node: FakeNode) -> None:
    node.status |= {
        "verdict": "lost", "reasons": ["a", "b"], "left_bytes": 3 * MIB, "time_to_go_s": 125.0, "quarantined": 2,
        "lost_pins": [{"cid": CID, "name": name, "blocks": 1, "bytes": MIB} for name in ("photos", "")],
        "is_draining": True, "is_counted": False,
    }
    node.status["health"] |= {
        "below_blocks": 6, "below_bytes": 6 * MIB, "single_blocks": 2, "single_bytes": 2 * MIB, "lost_blocks": 1,
        "lost_bytes": MIB,
    }
    node.status["audit"] |= {
        "is_running": True, "phase": "compare", "done": 12, "total": 256, "held_up": "b: away", "is_current": False,
        "unreadable": [CID],
    }
    node.status["scrub"] |= {"bad_blocks": 1}
    lines = status_lines(node)
    assert lines[:3] == ["lost", "  a", "  b"]
    for line in (
        "blocks      100 blocks (100 MiB) live: 1 block (1.00 MiB) lost, 2 blocks (2.00 MiB) with a single replica, "
        "6 blocks (6.00 MiB) under-replicated",
        "left        3.00 MiB to copy or move, 2 m 5 s to go",
        f"lost        {CID}  photos: 1 block (1.00 MiB)",
        f"lost        {CID}  (no name): 1 block (1.00 MiB)",
        "audit       compare, 12 of 256; the last pass ended 1 m ago and took 2.5 s; "
        "the latest change is not processed yet",
        "gc          blocked: b: away",
        f"unreadable  {CID}: a branch block below it is unreadable; p2pfs-cli explain {CID}",
        "scrub       every block verified within 3 d (target: 30 d); running, 10 blocks (10.0 MiB) since the start, "
        "1 bad",
        "space       90 blocks (90.0 MiB) here, 1000 MiB free; still counting",
        "quarantine  damaged or replaced files: 2",
    ):
        assert line in lines
    assert any(line.startswith("drain ") for line in lines)


def test_status_with_unknown_values(node: FakeNode) -> None:
    node.status |= {"left_bytes": MIB, "time_to_go_s": None}
    node.status["audit"] |= {"last_end": None, "last_s": None}
    node.status["scrub"] |= {"oldest_s": None, "is_running": False}
    lines = status_lines(node)
    assert "left        1.00 MiB to copy or move, time remaining unknown" in lines
    assert "audit       idle; no pass has finished yet" in lines
    assert any(line.startswith("scrub       not every block has been verified yet") for line in lines)
    node.status = dict(fake_maintenance.STATUS)
    assert not {line.split()[0] for line in status_lines(node)} & {"blocks", "left", "audit", "scrub"}


def test_many_lost_pins_are_counted(node: FakeNode, cli: Any) -> None:
    node.status["lost_pins"] = [{"cid": CID, "name": str(i), "blocks": 1, "bytes": 1} for i in range(50)]
    lines = status_lines(node)
    assert sum(line.startswith("lost ") for line in lines) == status_command.MAX_LOST + 1
    assert "lost        and 30 more pins; --json lists them" in lines
    assert len(json.loads(cli("--json", "status")[1])["lost_pins"]) == 50


def test_repair_progress_starts_at_zero() -> None:
    to_step = audit_steps()
    assert to_step(AuditStep("walk", 1, 2, 900, 0)) == ProgressStep("walk", 1, 2, "")
    assert to_step(AuditStep("repair", 0, 0, 920, 80)) == ProgressStep("repair", 20, 100)


# --- progress --------------------------------------------------------------------------------------------


def test_each_phase_has_its_bar(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("p2pfs.cli.output.PROGRESS_AFTER_S", 0)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("os.get_terminal_size", lambda fd: (0, 0))
    with Output(is_json=False, is_quiet=False).steps(lambda step: step) as show:
        assert show is not None
        for step in (
            ProgressStep("walk", 1, 2, ""),
            ProgressStep("repair", MIB, 4 * MIB),
            ProgressStep("repair", 2 * MIB, 4 * MIB),
        ):
            show(step)
    seen = capfd.readouterr().err
    assert "| 1/2 [" in seen.partition("repair")[0]
    assert "/4.00M [" in seen.partition("repair")[2]


@pytest.mark.trouble
def test_progress_on_a_terminal_only(run: Runner, node: FakeNode) -> None:
    def slow(conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        for done in range(1, 8):
            conn.part({"done": 512 * done, "total": 4096, "blocks": done, "bytes": done * MIB, "bad_blocks": 0})
            threading.Event().wait(0.1)
        conn.ok(node.responses["SCRUB"])

    node.hooks["SCRUB"] = slow
    code, seen, output = on_terminal(run, "scrub", "--wait")
    assert (code, output[:18]) == (0, b"verified 40 blocks")
    assert "scrub: " in seen
    assert "/8.00M" in seen, "what is to come is guessed from the shards that are done"
    assert "B/s" in seen
    assert run("scrub", "--wait").stderr == b""


@pytest.mark.parametrize(("words", "options"), [
    ("", {}), ("--once", {"once": True}),
    ("--expires=10m", {"lasts_s": 600.0}), ("--expires 2d --once", {"lasts_s": 172800.0, "once": True}),
])
def test_invite_options(node: FakeNode, cli: Any, words: str, options: dict[str, Any]) -> None:
    assert cli("invite", *words.split())[0] == 0
    assert node.options == options


def test_invite_prints_token_to_stdout_and_hints_to_stderr(run: Runner) -> None:
    code, seen, output = on_terminal(run, "invite")
    assert (code, output) == (0, b"p2pfs-join-abc\n")
    assert "lets one machine join for" in seen
    assert "only on this machine" in seen


@pytest.mark.parametrize(("words", "options"), [
    ("token --role=read", {"role": "read", "seconds": 30 * 86400}),
    ("token --role=store --expires=10m", {"role": "store", "seconds": 600}),
    ("web", {"role": "admin", "seconds": 86400}), ("web --role=read --expires=1h", {"role": "read", "seconds": 3600}),
])
def test_token_options(node: FakeNode, cli: Any, words: str, options: dict[str, Any]) -> None:
    assert cli(*words.split())[0] == 0
    assert node.options == options


def test_web_falls_back_to_lower_role(node: FakeNode, cli: Any) -> None:
    def refuse(conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        node.hooks.clear()
        raise errors.Forbidden("you have fewer rights than the role admin")

    node.hooks["TOKEN"] = refuse
    assert cli("web")[0] == 0
    assert node.options["role"] == "store"


def test_invalid_duration_is_usage_error(cli: Any) -> None:
    code, output, messages = cli("invite", "--expires=soon")
    assert (code, output) == (2, "")
    assert "--expires" in messages


@pytest.mark.parametrize(("verb", "command"), [("RAISE", "raise"), ("CANSTOP", "can-stop")])
def test_unknown_verb_reports_older_node(
    node: FakeNode, cli: Any, verb: str, command: str
) -> None:
    def answer(*_: object) -> None:
        raise errors.UnknownVerb(f"{verb!r} is not one of HELLO PING")

    node.hooks[verb] = answer
    code, _, messages = cli(command)
    assert code == errors.UnknownVerb.exit_code and f"older version, which does not know {verb} yet" in messages
