import pytest

from p2pfs import errors
from p2pfs.cluster.features import OLDEST_RELEASE, Feature, explain_unknown_verb, is_too_old, lacking
from p2pfs.cluster.swim.member import Member
from p2pfs.protocol import wire
from p2pfs.version import VERSION


def member(name, version, state="alive"):
    return Member(name, name, ("127.0.0.1:1",), state, version=version)


def test_older_members_are_named_even_if_they_are_down():
    feature = object.__new__(Feature)  # the table is empty after each release
    feature.__init__("an example", (0, 11))
    members = [
        member("same", "0.11.0"), member("later", "0.12.0"), member("major", "1.0rc1"),
        member("gone", "0.10.0", "left"), member("old", "0.10.0"), member("down", "0.10.1", "dead"),
        member("unknown", ""),
    ]
    assert lacking(feature, members) == ["down", "old", "unknown"]


def test_each_feature_is_in_this_version_and_not_in_the_last_release():
    assert [it for it in Feature if not it.is_in(VERSION) or it.is_in(OLDEST_RELEASE)] == []


def test_versions_are_compared_as_numbers():
    versions = ["0.1.0", "0.9.0", "0.9.12", "0.10.0", "0.11.0", "0.100.0", "1.0rc1", "", "no number"]
    assert [it for it in versions if is_too_old(it)] == ["0.1.0", "0.9.0", "0.9.12"]


def test_an_unknown_verb_is_explained():
    with pytest.raises(errors.UnknownVerb) as raised:
        wire.parse_request(b"LATER")
    assert "does not know LATER yet; upgrade it" in str(explain_unknown_verb(raised.value))
