"""The released interface is stable: names, arguments, defaults, flags, exit codes, fields, verbs, options, metrics."""

from __future__ import annotations

import pytest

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
