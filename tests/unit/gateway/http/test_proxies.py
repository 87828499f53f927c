"""Tests how the client address and scheme are determined behind proxies."""

import pytest

from p2pfs import errors
from p2pfs.config import value_types
from p2pfs.gateway.http.proxies import MAX_HOPS, UNKNOWN, Proxies, source_addresses

PROXIES = Proxies(value_types.NETWORKS.parse("10.0.0.0/24, ::1"))
FOR, PROTO = "x-forwarded-for", "x-forwarded-proto"


@pytest.mark.parametrize(("header", "client"), [
    ("192.0.2.1", "192.0.2.1"), ("10.9.9.9, 192.0.2.1", "192.0.2.1"), ("10.9.9.9,192.0.2.1, 10.0.0.2", "192.0.2.1"),
    ("10.0.0.3, 10.0.0.2", "10.0.0.3"), ("192.0.2.1:4711", "192.0.2.1"), ("[2001:DB8::1]:4711", "2001:db8::1"),
    ("::ffff:192.0.2.1", "192.0.2.1"), ("x," * 1000 + "192.0.2.1", "192.0.2.1"), ("192.0.2.1, unknown", UNKNOWN),
    ("192.0.2.1,", UNKNOWN), ("", UNKNOWN), ("192.0.2.1" + ",10.0.0.2" * MAX_HOPS, UNKNOWN),
])
def test_the_client_is_the_rightmost_address_that_is_not_trusted(header: str, client: str) -> None:
    for peer in ("10.0.0.1", "::ffff:10.0.0.1", "::1"):
        assert source_addresses(PROXIES.origin(peer, {FOR: header, "x-real-ip": "10.9.9.9"})) == (client,)


@pytest.mark.parametrize(("fields", "scheme"), [
    ({FOR: "::2", PROTO: "HTTPS"}, "https"), ({FOR: "::2", PROTO: "http"}, "http"), ({FOR: "::2"}, "http"),
    ({FOR: "::2", PROTO: "https,http"}, "http"), ({FOR: "::2", PROTO: "http, https"}, "http"), ({}, None),
])
def test_a_request_is_secure_only_if_every_hop_was(fields: dict[str, str], scheme: str | None) -> None:
    assert PROXIES.origin("10.0.0.1", fields).get("wsgi.url_scheme") == scheme


def test_trusted_proxy_without_header_gives_unknown_client() -> None:
    assert source_addresses(PROXIES.origin("10.0.0.1", {})) == (UNKNOWN,)


@pytest.mark.parametrize(("fields", "claimed"), [
    ({}, ()), ({FOR: "10.0.0.1, x"}, ("10.0.0.1", UNKNOWN)), ({"x-real-ip": "192.0.2.1"}, ("192.0.2.1",)),
    ({"forwarded": 'for=192.0.2.1;proto=https, For="[::2]:80"'}, ("192.0.2.1", "::2")),
])
def test_other_peers_keep_their_address_and_add_those_they_name(
    fields: dict[str, str], claimed: tuple[str, ...]
) -> None:
    origin = PROXIES.origin("::ffff:10.0.1.1", {**fields, PROTO: "https"})
    assert source_addresses(origin) == ("10.0.1.1", *claimed) and "wsgi.url_scheme" not in origin


@pytest.mark.parametrize("text", ["localhost", "10.0.0.1/24", "0.0.0.0/0", "::/0", "10.0.0.1:80"])
def test_the_option_takes_networks_only(text: str) -> None:
    with pytest.raises(errors.UsageError):
        value_types.NETWORKS.parse(text)
