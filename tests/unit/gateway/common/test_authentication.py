"""Tests which rights the HTTP gateway grants, depending on a request's credentials and origin."""

import time
from typing import Any

import pytest
from werkzeug.test import EnvironBuilder
from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.revocations import LOGIN_LEASE_S
from p2pfs.access.verbs import VerifiedToken
from p2pfs.gateway.common import ttl_cache
from p2pfs.gateway.common.token_auth import Authenticator, is_from_this_machine
from p2pfs.protocol.rights import ROLES, Right

NOTHING = Right(0)
COOKIE = "p2pfs-4880=good"


class FakeNode:
    """A fake node that accepts one token."""

    def __init__(self) -> None:
        self.transport = self
        self.calls = 0
        self.good = "good"

    def call(self, verb, request) -> VerifiedToken:
        self.calls += 1
        if request.token != self.good:
            raise errors.IdentityRefused("no")
        return VerifiedToken("id", "admin", int(time.time()) + 3600, "", "", "")


def rights(
    method: str = "GET", host: str = "127.0.0.1:4880", anonymous: str = "read", names: str = "", scheme: str = "http",
    **headers: str,
) -> Right:
    """Return the rights that such a request gets."""
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    builder = EnvironBuilder(method=method, headers={"Host": host, **given}, base_url=f"{scheme}://{host}/")
    node: Any = FakeNode()
    return Authenticator(node, anonymous, names).principal(Request(builder.get_environ())).cluster_rights


@pytest.mark.parametrize(
    "header", ["Basic Z29vZA==", "Basic !", "Digest x=y", "good", "Bearer", "Bearer ", "Bearer no"]
)
def test_invalid_authorization_is_rejected(header: str) -> None:
    with pytest.raises(errors.IdentityRefused):
        rights(Authorization=header)


def test_a_token_counts_for_programs_and_a_cookie_for_browsers() -> None:
    assert rights(Authorization="bearer  good") == rights(Cookie=COOKIE) == ROLES["admin"]
    assert rights(Cookie="p2pfs-4881=good") == ROLES["read"], "that is another node's on this machine"
    assert rights(Cookie="p2pfs-4880=old") == ROLES["read"]


@pytest.mark.parametrize(("headers", "is_ours"), [
    ({"Origin": "http://127.0.0.1:4880"}, True),
    ({"Origin": "https://127.0.0.1:4880"}, True),  # behind a proxy that terminates TLS
    ({"Origin": "http://127.0.0.1:4880", "Sec_Fetch_Site": "same-origin"}, True),
    ({"Origin": "http://127.0.0.1:4880", "Sec_Fetch_Site": "cross-site"}, False),
    ({"Origin": "http://127.0.0.1:4881"}, False),
    ({"Origin": "http://elsewhere.example"}, False),
    ({"Origin": "ftp://127.0.0.1:4880"}, False),
    ({"Origin": "null"}, False),
    ({}, False),
])
@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "PATCH"])
def test_cookie_writes_need_same_origin(method: str, headers: dict[str, str], is_ours: bool) -> None:
    assert rights(Cookie=COOKIE, **headers)
    if is_ours:
        assert rights(method, Cookie=COOKIE, **headers) == ROLES["admin"]
    else:
        with pytest.raises(errors.Forbidden):
            rights(method, Cookie=COOKIE, **headers)
    assert rights(method, Authorization="Bearer good", **headers) == ROLES["admin"], "no browser adds a token by itself"


def test_http_origin_is_rejected_over_https() -> None:
    with pytest.raises(errors.Forbidden):
        rights("POST", scheme="https", Cookie=COOKIE, Origin="http://127.0.0.1:4880")


def test_anonymous_cross_origin_write_is_rejected() -> None:
    assert rights("POST") == ROLES["read"], "a program"
    with pytest.raises(errors.Forbidden):
        rights("POST", Origin="http://elsewhere.example")


@pytest.mark.parametrize(("host", "may"), [
    ("127.0.0.1:4880", True), ("[::1]:4880", True), ("192.168.0.7", True), ("localhost:4880", True), ("nas", True),
    ("bafy.ipfs.localhost:4880", True), ("nas.local:4880", True), ("files.example.org", True),
    ("Files.Example.Org.:443", True), ("elsewhere.example:4880", False), ("example.org", False),
    ("127.0.0.1.elsewhere.example", False),
])
def test_dns_rebinding_gets_no_rights(host: str, may: bool) -> None:
    assert rights(host=host, names="files.example.org other.example") == (ROLES["read"] if may else NOTHING)
    assert rights(host=host, Authorization="Bearer good") == ROLES["admin"]


@pytest.mark.parametrize(("address", "headers", "expected"), [
    ("127.0.0.1", {}, True), ("::1", {}, True), ("::ffff:127.0.0.1", {}, True), ("10.0.0.2", {}, False),
    ("", {}, False), ("127.0.0.1", {"X-Forwarded-For": "10.0.0.2"}, False),
    ("127.0.0.1", {"Host": "rebound.example"}, False),
])
def test_a_proxy_does_not_count_as_this_machine(address: str, headers: dict[str, str], expected: bool) -> None:
    request = EnvironBuilder(headers=headers, environ_base={"REMOTE_ADDR": address}).get_request()
    assert is_from_this_machine(request) is expected


def test_revoked_token_expires_from_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    node: Any = FakeNode()
    authenticator = Authenticator(node, "none")
    request = Request(EnvironBuilder(headers={"Authorization": "Bearer good"}).get_environ())
    assert authenticator.principal(request).role == authenticator.principal(request).role == "admin"
    assert node.calls == 1
    node.good = ""
    now = ttl_cache.now_s()
    monkeypatch.setattr(ttl_cache, "now_s", lambda: now + LOGIN_LEASE_S)
    with pytest.raises(errors.IdentityRefused):
        authenticator.principal(request)


def test_a_cookie_does_not_count_for_other_pages_of_the_same_site() -> None:
    assert rights(Cookie=COOKIE, Sec_Fetch_Site="same-site", Sec_Fetch_Dest="document") == ROLES["admin"], "a link"
    assert rights(Cookie=COOKIE, Sec_Fetch_Site="same-site", Sec_Fetch_Dest="script") == ROLES["read"]
    assert rights(Cookie=f"{COOKIE}; p2pfs-4880=other") == ROLES["read"]
    assert rights(scheme="https", Cookie=COOKIE) == ROLES["read"], "a sibling host may have set it"
    assert rights(scheme="https", Cookie=f"__Host-{COOKIE}") == ROLES["admin"]
