"""Tests that the comparison benchmark runs with p2pfs alone, and reports how to install the missing systems."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from devtools.competitors import base as peers
from devtools.competitors.__main__ import PEERS, main
from devtools.competitors.table import HEAD, Result
from devtools.harness.processes import Cost


@pytest.mark.slow
def test_p2pfs_runs_all_jobs_and_missing_systems_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(peers, "ENVIRONMENTS", tmp_path / "none")
    out = tmp_path / "table.json"
    assert main(["--runs=1", "--size=4", "--files=20", f"--json={out}", "seaweedfs", "p2pfs", "tahoe"]) == 0
    printed = capsys.readouterr()
    assert "SeaweedFS is missing: micromamba create" in printed.err
    assert "Tahoe-LAFS is missing: python3 -m venv none/" in printed.err
    assert "| p2pfs | " in printed.out
    (row,) = json.loads(out.read_text())
    for job in ("store", "fetch", "put", "get"):
        assert row[job]["rates"][0] > 0 < row[job]["cpu_s"][0], job


def test_unsupported_job_has_empty_cell() -> None:
    result = Result(PEERS["syncthing"], "1", 2**30, 2000)
    result.add("store", None)
    result.add("fetch", Cost(4.0, 6.0, 0, 0))
    result.add("get", Cost(4.0, 6.0, 0, 0))
    cells = dict(zip(HEAD, result.cells(), strict=True))
    assert (cells["store MB/s"], cells["fetch MB/s"]) == ("", "268")
    assert cells["CPU s/GiB store · fetch"] == "· 6.0"
    assert cells["4 KiB files/s put · get"] == "· 500"


@pytest.mark.parametrize("kind", PEERS.values(), ids=PEERS)
def test_competitor_declares_features_and_source(kind: type[peers.Peer]) -> None:
    assert all(kind.does)
    assert kind.name == "p2pfs" or sum(map(bool, (kind.pypi, kind.conda, kind.debian))) == 1
