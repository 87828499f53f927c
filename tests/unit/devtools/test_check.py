"""Tests `make check` with small steps in a repository of their own."""

import fcntl
import os
import subprocess
from pathlib import Path
from unittest import mock

import pytest

from devtools.check.__main__ import main
from devtools.check.install import CannotInstall, Needs, install
from devtools.check.steps import STEPS as CHECKS
from devtools.check.steps import Step, sample_of
from devtools.manual_test.__main__ import STEPS
from devtools.manual_test.pages import Pages
from tests.plugins import sample


class Checkout:
    """A repository that ignores the directory `out`, where the steps leave their traces."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.root, self._capsys = root, capsys
        (root / "out").mkdir()
        (root / ".gitignore").write_text("out\n.check\n")
        self.commit()

    def commit(self) -> None:
        script = "git init -q; git add -A; git -c user.name=a -c user.email=a@b commit -qm change --allow-empty"
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        subprocess.run(["sh", "-ec", script], cwd=self.root, env=environment, capture_output=True, check=True)

    def check(self, steps: list[Step], *argv: str) -> tuple[int, dict[str, str]]:
        """Return the exit code, and each step's row without the minutes."""
        code = main(argv, steps, self.root)
        rows = [line.split() for line in self._capsys.readouterr().out.splitlines()[-len(steps):]]
        return code, {name: " ".join(word for word in words if "." not in word) for name, *words in rows}

    def trace(self) -> list[str]:
        return (self.root / "out" / "trace").read_text().split()


@pytest.fixture
def checkout(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Checkout:
    return Checkout(tmp_path, capsys)


def step(name: str, *commands: str, timeout_s: float = 60) -> Step:
    traced = [f"echo {name}{number} >> out/trace; {command}" for number, command in enumerate(commands)]
    return Step(name, Needs(), traced, timeout_s)


def test_it_goes_on_after_a_failure_and_repeats_only_that(checkout: Checkout) -> None:
    steps = [step("a", "echo why; test -e out/fixed", "true"), step("b", "true")]
    assert checkout.check(steps) == (1, {"a": "FAILED 1 0 1", "b": "passed 1 0 0"})
    assert "\nwhy\n" in next(checkout.root.glob(".check/*/a/log")).read_text()
    (checkout.root / "out" / "fixed").touch()
    assert checkout.check(steps) == (0, {"a": "passed 2 0 0 1 failed before passing", "b": "passed 1 0 0"})
    assert checkout.trace() == ["a0", "a1", "b0", "a0"]


@pytest.mark.trouble
def test_results_belong_to_one_state_of_the_checkout(checkout: Checkout) -> None:
    steps = [step("a", "true"), step("b", "true")]
    assert checkout.check(steps, "b") == (0, {"a": "not run 0 0 0", "b": "passed 1 0 0"})
    assert checkout.check(steps, "--table")[0] == 1
    for change in (checkout.commit, (checkout.root / "new").touch, checkout.commit, (checkout.root / "new").unlink):
        change()
        assert checkout.check(steps, "--table", "b")[0] == 1
        assert checkout.check(steps, "b")[0] == 0
    checkout.check(steps, "--again", "b")
    assert checkout.trace() == 6 * ["b0"]


def test_a_sample_does_not_count_for_the_whole_step(checkout: Checkout) -> None:
    steps = [step("a", "true", "true")._replace(sample=["echo sample >> out/trace"])]
    assert checkout.check(steps)[0] == 0 and checkout.trace() == ["sample"]
    assert checkout.check(steps, "--table", "--all")[0] == 1
    assert checkout.check(steps, "--all")[0] == 0 and checkout.trace() == ["sample", "a0", "a1"]


def test_samples_rotate_through_all_steps_and_tests() -> None:
    sampled = {it.name for seed in range(3) for it in sample_of(CHECKS, seed)}
    assert {it.name for it in CHECKS} - sampled == {"manual"}
    assert sum(it.takes_turns for it in sample_of(CHECKS, 0)) == 1
    tests, runs = [mock.Mock(nodeid=f"test_{number}") for number in range(30)], []
    for seed in range(5, 8):
        runs.append(list(tests))
        sample.pytest_collection_modifyitems(mock.Mock(option=mock.Mock(sample=f"{seed}/3")), runs[-1])
    assert all(runs) and sorted(it.nodeid for run in runs for it in run) == sorted(it.nodeid for it in tests)


def test_a_step_does_not_count_if_the_checkout_changes_meanwhile(checkout: Checkout) -> None:
    steps = [step("a", "touch new")]
    with pytest.raises(SystemExit, match="changed during a"):
        checkout.check(steps)
    (checkout.root / "new").unlink()
    assert checkout.check(steps, "--table")[0] == 1


def test_an_interrupted_run_continues(checkout: Checkout) -> None:
    steps = [step("a", "true", "test -e out/once || { touch out/once; kill -INT $PPID; sleep 1; }"), step("b", "true")]
    assert checkout.check(steps) == (1, {"a": "unfinished 1 0 0", "b": "not run 0 0 0"})
    assert checkout.check(steps)[0] == 0
    assert checkout.trace() == ["a0", "a1", "a1", "b0"]


def test_a_command_that_hangs_fails(checkout: Checkout) -> None:
    assert checkout.check([step("a", "sleep 600", timeout_s=0.3)]) == (1, {"a": "FAILED 0 0 1"})


def test_a_second_run_is_refused(checkout: Checkout) -> None:
    (checkout.root / ".check").mkdir()
    with (checkout.root / ".check" / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(SystemExit, match="still running"):
            checkout.check([step("a", "true")])


def test_without_root_it_says_what_is_needed(checkout: Checkout, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(CannotInstall, match="apt-get install not-a-package"):
        install(Needs(["not-a-package"]))
    steps = [Step("a", Needs(root=True), ["true"]), step("b", "true")]
    assert checkout.check(steps) == (1, {"a": "FAILED 0 0 0", "b": "passed 1 0 0"})


def test_the_manual_step_knows_every_command_of_the_pages() -> None:
    """Its steps are walked without machines, so that a change of a page is noticed before the next `make check`."""
    pages, machine = Pages(), mock.Mock()
    machine.root.return_value = machine.alice.return_value = "p2pfs:cid#k=key p2pfs-join-token KEY_ID=key"
    machine.name = machine.ip = "node"
    for manual_step in STEPS:
        manual_step(pages, *4 * [machine])
    assert pages.unused() == [], "devtools/manual_test needs a step for these"
