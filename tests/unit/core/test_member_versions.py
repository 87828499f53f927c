import pytest

from p2pfs import errors
from p2pfs.core.swim.member import Member
from p2pfs.core.swim.versions import BUCKET_SERVICES, require_version
from p2pfs.version import VERSION


def member(name, version, state="alive"):
    return Member(name, name, ("127.0.0.1:1",), state, version=version)


def test_older_members_are_named_even_if_they_are_down():
    members = [
        member("this", VERSION), member("later", "0.10.0"), member("major", "1.0rc1"), member("gone", "0.1.0", "left"),
        member("old", "0.1.0"), member("down", "0.1.9", "dead"), member("unknown", ""),
    ]
    require_version(members[:4], BUCKET_SERVICES, "a website")
    with pytest.raises(errors.Refused, match=r"^a website needs p2pfs 0\.2 .* upgrade down, old, unknown$"):
        require_version(members, BUCKET_SERVICES, "a website")
