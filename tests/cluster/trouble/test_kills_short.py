"""Runs a few rounds of `devtools.kills` with a fixed seed."""

from pathlib import Path

from devtools.kills import Kills

ROUNDS, SEED = 12, 20


def test_acknowledged_stores_survive_kills(tmp_path: Path) -> None:
    print(f"python -m devtools.kills --rounds={ROUNDS} --seed={SEED}")
    kills = Kills(tmp_path, SEED)
    kills.run(ROUNDS, report_every=ROUNDS)
    assert kills.figures["rounds"] == ROUNDS
    assert kills.figures["killed_nodes"] >= 8
    # These were stored before the first kill; how many more succeed depends on the machine.
    assert len(kills.acked) >= 3
