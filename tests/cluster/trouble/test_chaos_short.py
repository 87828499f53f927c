"""Runs a few seconds of `make chaos` on loopback with a fixed seed, and checks how its fault plan is generated."""

import itertools
import random
from pathlib import Path

import pytest

from devtools.chaos.__main__ import Chaos, parse
from devtools.chaos.faults import ALL, DAMAGE, damage, tracks
from devtools.chaos.fork import OBJECTS
from devtools.harness.block_copies import BlockCopy
from p2pfs.ledger.raft.voter_selection import target_voter_count

SEED = 4


def test_the_seed_alone_makes_the_plan() -> None:
    def first(seed: int, size: int) -> list[str]:
        return [str(step) for plan in tracks(seed, ALL, size).values() for step in itertools.islice(plan, 50)]

    assert first(1, 5) == first(1, 5)
    assert first(1, 5) != first(2, 5)
    assert first(1, 5) != first(1, 3)


def test_plan_damages_one_disk_at_a_time_and_covers_all_faults() -> None:
    for seed in range(20):
        plans = tracks(seed, ALL, 5)
        for step in itertools.islice(plans["damage"], 200):
            assert len(step.nodes) <= (2 if step.kind == "restore" else 1), "a minority of the voters may go back"
        assert all(len(set(step.nodes)) == len(step.nodes) <= 5 for step in itertools.islice(plans["trouble"], 200))
    plans = tracks(1, ALL, 5)
    assert {step.kind for plan in plans.values() for step in itertools.islice(plan, 14)} == set(ALL)


def test_by_default_five_nodes_vote_and_at_most_two_are_restored_at_once() -> None:
    size = parse([]).nodes
    assert target_voter_count(size) == 5
    steps = list(itertools.islice(tracks(1, ["restore"], size)["damage"], 100))
    assert {(len(step.nodes), step.is_exclusive) for step in steps} == {(1, False), (2, True)}


def test_plan_has_only_the_selected_faults() -> None:
    plans = tracks(1, ["kill", *DAMAGE], 3)
    assert {step.kind for step in itertools.islice(plans["trouble"], 50)} == {"kill"}
    assert list(tracks(1, ["kill"], 3)["damage"]) == []


@pytest.mark.parametrize(("kind", "is_as_long"), [("flip", True), ("truncate", False)])
def test_damage_changes_a_read_only_block_in_place(tmp_path: Path, kind: str, is_as_long: bool) -> None:
    path = tmp_path / "block"
    path.write_bytes(bytes(1000))
    path.chmod(0o400)
    inode = path.stat().st_ino
    damage(BlockCopy(path.name, path, 1000), kind, random.Random(1))
    assert path.stat().st_ino == inode
    assert path.read_bytes() != bytes(1000)
    assert (path.stat().st_size == 1000) is is_as_long


def test_an_unknown_fault_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        parse(["--faults=kill,frogs"])
    assert end.value.code == 2
    assert "frogs" in capsys.readouterr().err


@pytest.mark.timeout(600)
def test_invariants_hold_under_kills_pauses_and_flips(tmp_path: Path) -> None:
    chaos = Chaos(tmp_path, SEED, 3, ["kill", "pause", "flip"], use_netns=False)
    chaos.run(8, min_stores=5)
    assert chaos.violations == []
    assert len(chaos.report["faults"]) >= 2
    assert chaos.report["operations"]["store"]["OK"] >= 5
    assert chaos.report["disks"]["kept_roots"] >= 3
    assert chaos.report["operations"]["s3 put"]["200"] >= 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_fork_leaves_conflicts_that_can_be_restored(tmp_path: Path) -> None:
    chaos = Chaos(tmp_path, SEED, 3, ["fork"], use_netns=False)
    chaos.run(8)
    assert chaos.violations == []
    assert chaos.report["conflicts_restored"] == OBJECTS
