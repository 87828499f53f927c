"""`pytest --resume=FILE` appends each test's outcome to FILE, and leaves out the tests that have passed there."""

from pathlib import Path

import pytest

from devtools.check.outcomes import append_outcome, read_outcomes


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", type=Path, metavar="FILE", help="record outcomes, and run only what has not passed")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.resume:
        config.pluginmanager.register(Recorder(config))


class Recorder:
    """Records a test after its teardown, which may still fail. With xdist, only the controller writes."""

    def __init__(self, config: pytest.Config) -> None:
        self._path, self._is_worker = config.option.resume, hasattr(config, "workerinput")
        self._suffix = " on greenlets" if config.option.greenlets else ""  # some tests run both ways
        self._done = {name for name, outcome in read_outcomes(self._path).items() if outcome != "failed"}
        self._running: dict[str, str] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid + self._suffix in self._done])
        items[:] = [item for item in items if item.nodeid + self._suffix not in self._done]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return
        outcome = self._running.pop(report.nodeid, "passed")
        if outcome != "failed" and not report.passed:
            outcome = report.outcome
        if report.when in ("setup", "call"):
            self._running[report.nodeid] = outcome
        else:  # the teardown, or the crash of a worker
            append_outcome(self._path, report.nodeid + self._suffix, outcome)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._done:
            session.exitstatus = pytest.ExitCode.OK
