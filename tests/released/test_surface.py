"""The released interface is stable: names, arguments, defaults, flags, exit codes, fields, verbs, options, metrics."""

from __future__ import annotations

import sys

import pytest

from devtools.harness.cluster import NODE, run
from p2pfs import errors
from p2pfs.cli import usage
from p2pfs.cli.commands import top_state
from p2pfs.cli.run_command import parse
from tests.released.surface import RECORDED, breaking_changes, surface


def test_public_surface_is_compatible() -> None:
    before, now = RECORDED.read_text().splitlines(), surface()
    lost = list(breaking_changes(before, now))
    assert not lost, "\n".join(["this breaks programs of others:", *lost])
    new = [line for line in now if line not in before]
    assert not new, "\n".join(["what is new stays, too: `make reference` writes it down:", *new])


@pytest.mark.parametrize(("before", "now", "message"), [
    ("f() : a=1 b=2", "f() : b=2 c=3 a=1", None),
    ("f() : a=1 b=2", "f() : a=2", "f() has no a=1 b=2 any more"),
    ("f() = ref", "f() = ref path", "f() was (ref), is (ref path)"),
    ("answer Removed = cid", "answer Removed = cid name", "answer Removed was (cid), is (cid name)"),
    ("option a.b =", "option a.c =", "option a.b is gone"),
])
def test_breaking_changes_are_described(before: str, now: str, message: str | None) -> None:
    assert list(breaking_changes([before], [now])) == ([message] if message else [])


def test_abbreviations_nested_fields_and_pickles_are_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "USAGE", usage.USAGE.replace("audit [--wait]", "audit [--wait] [--walk]"))
    monkeypatch.setattr(top_state.Rates, "_fields", top_state.Rates._fields[:-1])
    monkeypatch.setitem(sys.modules, "p2pfs.core.health", None)
    lost = "\n".join(breaking_changes(RECORDED.read_text().splitlines(), surface()))
    assert "has no --wa any more" in lost and "top_state.Rates was" in lost and "health.Figures is gone" in lost


def test_abbreviations_that_are_no_longer_unique_work(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse(["audit", "--w"])["--wait"] and parse(["s3", "export", "--m", "--", "--m"])["BACKUP"] == "--m"
    assert parse(["token", "--role=read", "--ex=1h"])["--expires"] == "1h"
    assert parse(["store", "--name", "--w", "a"])["--name"] == "--w"
    with pytest.raises(errors.UsageError):
        parse(["s3", "export", "--ver", "backup"])
    with pytest.raises(SystemExit):
        parse(["--ver"])
    assert capsys.readouterr().out.startswith("p2pfs-cli 0.")
    done = run(NODE, "--p")
    assert not done.returncode and "[cluster]" in done.stdout
