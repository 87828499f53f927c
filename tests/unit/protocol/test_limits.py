"""What a limit covers, and how certificates and tokens carry it."""

import datetime

import pytest

from p2pfs import errors
from p2pfs.access import tokens
from p2pfs.net import certificates
from p2pfs.protocol import rights
from p2pfs.protocol.limits import MAX_BYTES, Limit
from p2pfs.protocol.rights import ROLES, Right

ALICE = Limit.of(["Daten/größe"], ["nlp", "a b:c%"])


@pytest.mark.parametrize(("name", "may_read", "may_write"), [
    ("nlp", True, True), ("nlp/", True, True), ("nlp/a/b", True, True), ("Daten/größe/x", True, False),
    ("nlp2", False, False), ("nlp@2026-01-01", False, False), ("NLP/x", False, False), ("x/nlp/y", False, False),
    ("Daten", False, False), ("", False, False), ("s3://nlp/x", False, False),
])
def test_a_prefix_covers_whole_segments(name: str, may_read: bool, may_write: bool) -> None:
    assert (ALICE.may_read(name), ALICE.may_write(name)) == (may_read, may_write)


def test_prefixes_are_normalized() -> None:
    assert Limit.of(["a/b", "a", "w/x", "c//"], ["w/", "w/y"]) == Limit(("a/", "c/"), ("w/",))
    assert Limit.of(["!", "*"], ["w"]) == Limit(("*",), ("w/",))
    assert Limit.of(["a"], ["*"]) == Limit((), ("*",))


@pytest.mark.parametrize("prefixes", [
    [], [""], ["/"], ["nlp/*"], ["s3://b/"], ["s3:"], ["a\nb"], ["\udcff"], ["x" * MAX_BYTES], [*map(str, range(33))],
])
def test_doubtful_prefixes_are_refused(prefixes: list[str]) -> None:
    with pytest.raises(errors.UsageError):
        Limit.of([], prefixes)


def test_only_everything_gives_rights_to_the_cluster() -> None:
    limits = ALICE, Limit.of(["*"], ["nlp"]), Limit.of([], ["*"])
    assert [it.rights for it in limits] == [Right(0), ROLES["read"], ROLES["store"]]


@pytest.mark.parametrize(("read", "write", "is_included"), [
    (["nlp/x"], ["nlp/y"], True), (["Daten/größe"], [], True), ([], ["Daten/größe"], False), (["Daten"], [], False),
    (["*"], [], False), ([], ["nlp2"], False),
])
def test_includes(read: list[str], write: list[str], is_included: bool) -> None:
    assert ALICE.includes(Limit.of(read, write)) == is_included


def read_certificate(role: str | Limit) -> certificates.CertInfo:
    now, key = datetime.datetime.now(datetime.UTC), certificates.load_key(certificates.new_key())
    authority = certificates.derive_authority("s" * 64)
    return certificates.read_pem(certificates.issue_client(authority, key.public_key(), "alice", role, now, now))


@pytest.mark.parametrize("limit", [ALICE, Limit.of(["*"], []), Limit.of([], ["*"])])
def test_a_certificate_has_its_limit_and_no_rights_where_limits_are_unknown(limit: Limit) -> None:
    info = read_certificate(limit)
    assert (info.limit, info.rights) == (limit, limit.rights)
    assert rights.for_subject([rights.CLIENT], certificates.units_for(limit)) == Right(0)  # all that 0.9.0 does


@pytest.mark.parametrize("units", [["store", "write:nlp"], ["write:"], ["write:nlp", "erase:x"]])
def test_an_ambiguous_certificate_has_nothing(units: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "units_for", lambda _: [rights.ROLE_PREFIX + it for it in units])
    info = read_certificate("any")
    assert (info.limit, info.rights) == (None, Right(0))


def test_a_token_and_its_cookie_have_the_longest_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    key, limit = bytes(32), Limit.of([], ["x" * (MAX_BYTES - len("write:%2F"))])
    text, claims = tokens.issue(key, limit, 100, bytes(tokens.ID_BYTES))
    cookie = tokens.login_for(key, text, bytes(tokens.LOGIN_NONCE_BYTES))
    assert tokens.verify([key], text, 0) == tokens.verify([key], cookie, 0) == claims
    assert (claims.limit, claims.user) == (limit, "")
    monkeypatch.setattr(tokens, "_ROLES", ("read", "store", "admin"))  # those of 0.9.0
    with pytest.raises(errors.IdentityRefused):
        tokens.verify([key], text, 0)
