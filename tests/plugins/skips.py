"""`pytest --strict-skips` turns every skip that is not listed here into a failure. CI and `make check` use it."""

from collections.abc import Generator
from pathlib import Path

import pytest

NO_SHA = "this CPU has no SHA extensions"
HAS_SHA = "sha_ni" in Path("/proc/cpuinfo").read_text().split()
NO_AVX2 = "this CPU has no AVX2"
HAS_AVX2 = "avx2" in Path("/proc/cpuinfo").read_text().split()
ALLOWED = {
    NO_AVX2: "our hashes in lanes cannot be loaded there, and hashlib serves",
    NO_SHA: "our SHA-256 cannot be loaded there, and hashlib serves",
    "native threads may not share a TLS stream": "it runs with --greenlets",
    "clients are plain processes": "it runs without --greenlets",
    "`ssl` cannot ask for new keys, and the extension was not built": "the same case runs with the extension",
    "no older copy differs": "a file that never changes cannot be rolled back",
}
"""The reason that a skip gives, and why nothing is lost. A missing program or a failed download never belongs here."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/plugins/skips.py lacks")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _judge((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _judge((yield), collector.config)


def _judge[Report: (pytest.TestReport, pytest.CollectReport)](report: Report, config: pytest.Config) -> Report:
    if config.option.strict_skips and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in ALLOWED:
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report
