import pytest

from p2pfs import errors
from p2pfs.cluster.features import Feature, explain_unknown_verb, lacking
from p2pfs.cluster.swim.member import Member
from p2pfs.protocol import wire
from p2pfs.version import VERSION


def member(name, version, state="alive"):
    return Member(name, name, ("127.0.0.1:1",), state, version=version)


def test_older_members_are_named_even_if_they_are_down():
    members = [
        member("this", VERSION), member("later", "0.11.0"), member("major", "1.0rc1"), member("gone", "0.9.0", "left"),
        member("old", "0.9.0"), member("down", "0.9.1", "dead"), member("unknown", ""),
    ]
    assert lacking(Feature.NOTES, members) == ["down", "old", "unknown"]


@pytest.mark.parametrize("feature", Feature)
def test_a_feature_is_in_this_version_and_not_in_the_last_release(feature):
    assert feature.is_in(VERSION) and not feature.is_in("0.9.0")


def test_an_unknown_verb_is_explained():
    with pytest.raises(errors.UnknownVerb) as raised:
        wire.parse_request(b"LATER")
    assert "does not know LATER yet; upgrade it" in str(explain_unknown_verb(raised.value))
