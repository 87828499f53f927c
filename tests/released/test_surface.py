"""The released interface is stable: names, arguments, defaults, flags, exit codes, fields, options, metrics."""

import pytest

from p2pfs.admin.status_verbs import ListedProblem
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
    ("option a.b =", "option a.c =", "option a.b is gone"),
])
def test_breaking_changes_are_described(before: str, now: str, message: str | None) -> None:
    assert list(breaking_changes([before], [now])) == ([message] if message else [])


def test_nested_fields_are_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(ListedProblem.__annotations__, "text")
    lost = "\n".join(breaking_changes(RECORDED.read_text().splitlines(), surface()))
    assert "result Client.status return has no problems.text any more" in lost
