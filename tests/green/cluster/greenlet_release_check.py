"""Tests how callers are judged, also those that cannot be dialed. tests/released does it with real older nodes."""

import pytest

from p2pfs import errors
from p2pfs.cluster import release_check
from p2pfs.cluster.release_check import ReleaseCheck
from p2pfs.cluster.swim.member import Member
from p2pfs.protocol.hello import Hello


class Site:
    """A check, and one other node whose HELLO names `release`. With None, it cannot be dialed."""

    def __init__(self, version: str, release: str | None) -> None:
        self.row, self.release, self.calls = Member("id", "other", ("127.0.0.1:1",), version=version), release, 0
        self.check = ReleaseCheck(self._say_hello)

    def _say_hello(self, address: str) -> None:
        self.calls += 1
        if self.release is None:
            raise errors.Unreachable(address)
        self.check.check_hello("id", Hello("id", "0" * 16, 0, "other", release=self.release))


@pytest.mark.parametrize(("version", "release", "calls"), [
    ("0.10.0", None, 0), ("1.0", None, 0),
    ("0.9.0", "0.10.0", 1),  # its row was saved before it was upgraded
])
def test_a_current_member_is_served_after_at_most_one_call(version: str, release: str | None, calls: int) -> None:
    site = Site(version, release)
    for _ in range(2):
        site.check.check_caller("id", site.row)
    assert (site.calls, site.check.refused_names()) == (calls, [])


@pytest.mark.parametrize(("version", "release"), [("0.1.0", ""), ("0.9.0", ""), ("0.9.0", None)])
def test_an_older_member_is_refused_before_it_has_gossiped(version: str, release: str | None) -> None:
    site = Site(version, release)
    for _ in range(2):
        with pytest.raises(errors.ProtocolError, match="other runs a p2pfs older than"):
            site.check.check_caller("id", site.row)


def test_a_refusal_holds_for_every_request_until_a_restart() -> None:
    site = Site("0.9.0", None)
    site.check.check_instance("id", "first")
    for request in (
        lambda: site.check.check_sender(site.row), lambda: site.check.check_caller("id", None),
        lambda: site.check.check_instance("id", "first"),
    ):
        with pytest.raises(errors.ProtocolError):
            request()
    site.check.check_instance("id", "second")
    site.check.check_sender(site.row._replace(version="0.10.0"))
    assert site.check.refused_names() == []


def test_a_response_with_another_id_does_not_get_that_member_refused() -> None:
    check = ReleaseCheck(print)
    with pytest.raises(errors.ProtocolError):
        check.check_hello("id", Hello("third", "0" * 16, 0, "other"))
    assert check.is_refused("id") and not check.is_refused("third")


def test_a_node_that_stays_away_is_no_longer_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release_check, "REFUSAL_TTL_S", 0.0)
    site = Site("0.9.0", None)
    with pytest.raises(errors.ProtocolError):
        site.check.check_sender(site.row)
    assert site.check.refused_names() == []
