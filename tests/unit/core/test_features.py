import dataclasses

import pytest

from p2pfs import errors
from p2pfs.core.buckets.rows import BucketInfo
from p2pfs.core.features import Feature, explain_unknown_verb, require
from p2pfs.core.protocol import wire
from p2pfs.core.swim.member import Member
from p2pfs.version import VERSION


def member(name, version, state="alive"):
    return Member(name, name, ("127.0.0.1:1",), state, version=version)


def test_older_members_are_named_even_if_they_are_down():
    members = [
        member("this", VERSION), member("later", "0.10.0"), member("major", "1.0rc1"), member("gone", "0.1.0", "left"),
        member("old", "0.1.0"), member("down", "0.1.9", "dead"), member("unknown", ""),
    ]
    require(Feature.WEBSITES, members[:4])
    with pytest.raises(errors.Refused, match=r"^a website needs p2pfs 0\.2 .* upgrade down, old, unknown$"):
        require(Feature.WEBSITES, members)


FIRST_VERBS = """
AUDIT BUCKET DIGESTS DISCARD DRAIN EXPLAIN EXPORT FETCH FORGET GC GET GETS GRANT HAVE HEALTH HELLO IMPORT INVITE JOIN
LIST MEMBERS METRICS PEERS PIN PING PINGREQ PINS PUT PUTS READ READS RESTORE REVOKE SCRUB STAT STATUS STORE UNPIN
"""
FIRST_SETTINGS = "unknown name seq at versioning tags lifecycle quota acl policy block ownership cors lock"
DISPLAY_ONLY = "notification_spellings"
"""Older nodes may ignore or drop these settings."""


def test_every_later_verb_and_bucket_setting_has_one_row():
    listed = [*f"{FIRST_VERBS} {FIRST_SETTINGS} {DISPLAY_ONLY}".split(), *(name for it in Feature for name in it.adds)]
    assert sorted(listed) == sorted([*wire.VERBS, *(it.name for it in dataclasses.fields(BucketInfo))])


def test_the_version_rises_with_each_feature():
    assert all(it.is_in(VERSION) for it in Feature)
    by_trial = Feature.RUNS, Feature.HISTORY, Feature.ACCEPTANCE  # the node itself tells whether it has these
    by_version = [it for it in Feature if it not in by_trial]
    later = [it.since for it in by_version if (0, 3) < it.since <= (0, 9)]
    assert len(later) == len(set(later)) + 2, "only 0.5 and 0.9 brought two features at once"
    assert sum(it.since <= (0, 9) for it in by_version) == 31, "a released version cannot get another feature"


def test_an_unknown_verb_is_explained():
    with pytest.raises(errors.UnknownVerb) as raised:
        wire.parse_request(b"LATER")
    assert "does not know LATER yet; upgrade it" in str(explain_unknown_verb(raised.value))
    assert "KMS yet (master keys)" in str(explain_unknown_verb(errors.UnknownVerb("'KMS' is not one of HELLO")))
