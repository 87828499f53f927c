"""Tests that the comparison with other systems runs, gives no figure for a failed job, and compares the right ones."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.competitors import programs
from devtools.competitors.__main__ import SYSTEMS, main, run_system
from devtools.competitors.jobs import JOBS, MAX_PUT_RATE, Round, Sample, wrk_result
from devtools.competitors.p2pfs_cluster import P2pfs
from devtools.competitors.table import Result, markdown, ratios
from devtools.harness.cluster import ROOT
from devtools.harness.processes import MIB


def require(*names: str) -> None:
    for name in filter(None, names):
        try:
            programs.find(name)
        except programs.NotInstalled as missing:
            pytest.skip(str(missing))


def result(system: str, **rates: list[float]) -> Result:
    samples = {job: [Sample(rate, 1.0, None, 100.0) for rate in each] for job, each in rates.items()}
    return Result(SYSTEMS[system], "1", MIB, samples)


@pytest.mark.slow
@pytest.mark.parametrize("name", SYSTEMS)
def test_system_runs_all_jobs(name: str, tmp_path: Path) -> None:
    require("aws", "curl", "wrk", "rclone", "openssl", SYSTEMS[name].program)
    if SYSTEMS[name].program and subprocess.run(["unshare", "-rn", "true"], check=False).returncode:
        pytest.skip("needs a network namespace")
    out = tmp_path / "table.json"
    arguments = ["--runs=1", "--size=16", "--seconds=2", f"--json={out}", name]
    subprocess.run([sys.executable, "-m", "devtools.competitors", *arguments], cwd=ROOT, check=True, timeout=280)
    (system,) = json.loads(out.read_text())["systems"]
    assert [*system["jobs"]] == [*JOBS]
    for job in ("up", "put", "parts"):
        assert system["jobs"][job][0]["stored"] > 1.3, "each upload has new content, and 3+1 takes the least"


@pytest.mark.slow
def test_refused_uploads_give_no_figure(tmp_path: Path) -> None:
    class WrongKey(P2pfs):
        def start(self) -> None:
            super().start()
            self.secret = "wrong"  # type: ignore[misc]

    require("curl", "wrk")
    refused = Result(WrongKey, "1", MIB)
    run_system(refused, ["put", "get", "put4k", "get4k"], Round(tmp_path, MIB, 1), tmp_path)
    assert not refused.samples
    assert [failure.partition(":")[0] for failure in refused.failures] == ["large PUT", "4 KiB PUT"]


def test_missing_system_is_reported_with_its_install_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(shutil, "which", lambda program, path=None: program if program == "curl" else None)
    assert main(["--jobs=put", "garage"]) == 1
    assert "Garage is missing: micromamba create" in capsys.readouterr().err


@pytest.mark.parametrize(("job", "change"), [
    ("put4k", {"errors": 1}), ("put4k", {"requests": 0}),
    ("put4k", {"requests": MAX_PUT_RATE}), ("get4k", {"bytes": 9}),
])
def test_wrk_figure_is_void(job: str, change: dict[str, int]) -> None:
    summary = {"requests": 10, "bytes": 50_000, "microseconds": 2_000_000, "errors": 0}
    assert wrk_result(f"Running\n{json.dumps(summary)}\n", JOBS[job], MAX_PUT_RATE) == (10, 2.0)
    with pytest.raises(RuntimeError):
        wrk_result(json.dumps(summary | change), JOBS[job], MAX_PUT_RATE)


def test_ratios_compare_medians_with_the_right_peer() -> None:
    results = [
        result("p2pfs", put=[1, 300, 900], get=[600], get4k=[5]), result("p2pfs-tls", put=[100], get=[9000]),
        result("minio-tls", put=[200], get=[300]), result("garage", put=[1000], get=[400, 400, 8000]),
    ]
    results += [result("p2pfs-disks", put=[30]), result("minio-disks", put=[10], get=[9000])]
    found = [it for it in ratios([*results, result("previous-tls", put=[50])]) if it.wanted.startswith("≥")]
    assert found == [
        ("large GET: p2pfs, HTTPS against MinIO, TLS", 30.0, "≥ 1.0"),
        ("large PUT: p2pfs, HTTPS against MinIO, TLS", 0.5, "≥ 0.95"),
        ("large PUT: p2pfs, HTTPS against previous, HTTPS", 2.0, "≥ 1.0"),
        ("large PUT: p2pfs, four disks against MinIO, four disks", 3.0, "≥ 0.95"),
        ("large GET: p2pfs against Garage (the fastest peer)", 1.5, "≥ 1.2"),
    ]
    text = markdown(results)
    assert "| **large PUT**, MB/s | 300 (1..900) | 100 | 200 | 1,000 |" in text
    assert "| **4 KiB GET**, a second | 5 |  |  |  |" in text
    assert "in parts" not in text
