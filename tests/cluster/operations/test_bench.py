"""Smoke tests of the benchmark at a tiny size. The figures are meaningless, but each must be reported and judged."""

import json
from pathlib import Path

import pytest

from devtools.bench.__main__ import ROWS, main

THRESHOLDS = {
    "loopback": [], "ids": [], "ready": ["< 400"], "overhead": ["< 150"],
    "one": ["<= 1.2 x ref's time", "<= 2 x ref's time", "< 60", "< 160", "< 40"],
    "encrypted": 2 * ["<= 1.43 x ref's time"],
    "three": [">= 250", "< 7"], "far": [">= 400", "< 10"], "small": [">= 3000", ">= 1200", ">= 2500"],
    "unused": [], "crowd": ["<= 1.25 x ref's time", "< 160"], "four": [],
    "http": ["<= 1.67 x ref's time", ">= 1500", "< 80", "< 250", "< 40"],
    "s3": [">= 1000", ">= 2000"], "sse": 2 * ["<= 1.43 x ref's time"], "lists": ["< 20"],
    "audit": [], "workers": [], "doubling": 8 * ["< 2.1"], "sparse": ["< 160", "< 40"],
    "holes": [*2 * ["< 2 x ref's time"], "< 0.44"], "large_get": ["< 1.1"],
    "slow_clients": 2 * [*2 * ["<= 1.25 x ref's time"], "< 600", ">= 100"], "raft_leader": [">= 10000"],
    "mirror": ["<= 1.25 x ref's time", "< 1"], "mirror_idle": [], "sessions": 2 * ["<= 1.1 x ref's time"],
    "mount": ["<= 1 x ref's time", "<= 1.43 x ref's time", *2 * ["<= 1 x ref's time"], "< 200"],
    "projects": [], "jobs": 2 * ["<= 26"],
}
"""The thresholds of each row. `heal` is omitted, because it waits for a member to be marked out at any size."""

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
@pytest.mark.parametrize("name", THRESHOLDS)
def test_row_reports_figures_and_thresholds(name: str, tmp_path: Path) -> None:
    out = tmp_path / "table.json"
    assert main(["--runs=1", "--size=4", f"--json={out}", name]) == 0
    rows = json.loads(out.read_text())
    own = [row for row in rows if "SeaweedFS" not in row["what"]]  # that row is there only where it is installed
    assert [row["wanted"] for row in own if row["wanted"]] == THRESHOLDS[name]
    for row in rows:
        assert row["median"] > 0, row
        assert (row["is_met"] is None) == (row["wanted"] is None)
        assert len(row["reference_values"]) in (0, len(row["values"]))


def test_all_default_rows_are_covered() -> None:
    assert set(ROWS) <= set(THRESHOLDS)
