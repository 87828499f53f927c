"""Tests the errors and warnings for listen addresses that cannot be bound or reached."""

import socket
from typing import Any

import pytest

from p2pfs import errors
from p2pfs.net.listen import listen_tcp


@pytest.mark.parametrize("address", ["203.0.113.9:4801", "[2001:db8::9]:4801", "there-is-no-such-host.invalid:4801"])
def test_unavailable_address_is_retryable(address: str) -> None:
    with pytest.raises(errors.Unready, match="start again in a moment") as caught:
        listen_tcp(address)
    assert str(caught.value).startswith(f"cannot listen on {address}: ")
    assert caught.value.exit_code == 7, "after which the unit tries again"


def test_a_port_that_is_taken_is_refused() -> None:
    listener, address = listen_tcp("127.0.0.1:0")
    with listener, pytest.raises(errors.Refused, match="is a node running there already"):
        listen_tcp(address)


@pytest.mark.parametrize(("name", "is_said"), [("node1.lan", True), ("localhost", False)])
def test_name_resolving_to_loopback_logs_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str, is_said: bool
) -> None:
    """Debian's /etc/hosts maps the machine's own name to 127.0.1.1."""
    real = socket.getaddrinfo

    def look_up(host: str, *args: Any, **options: Any) -> Any:
        return real("127.0.1.1" if host == name else host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    listener, address = listen_tcp(f"{name}:0")
    with listener:
        assert listener.getsockname()[0] == "127.0.1.1"
        assert address == f"{name}:{listener.getsockname()[1]}"
    assert ("no other machine can reach" in caplog.text) == is_said


def test_every_interface_needs_no_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    listener, address = listen_tcp("[::]:0")
    with listener:
        assert listener.family == socket.AF_INET and address.startswith("0.0.0.0:")
