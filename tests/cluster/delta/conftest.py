"""A client that reaches its node through a relay, which counts the bytes on the wire."""

import pytest

from devtools.harness.relay import Relay
from p2pfs import Client
from p2pfs.client import user_cache


@pytest.fixture(scope="module")
def tls_dir(cluster):
    cluster[0].cli("grant", "--role=store", "--expires=1h", f"--output={cluster.folder / 'tls'}", "tester")
    return cluster.folder / "tls"


@pytest.fixture
def relay(cluster):
    with Relay(cluster[0].address) as relay:
        yield relay


@pytest.fixture
def remote(relay, tls_dir):
    with Client(relay.address, tls_dir=tls_dir, failover=False) as client:  # or a cut would lead it past the relay
        yield client


@pytest.fixture
def local(cluster):
    with Client(cluster[0].control) as client:
        yield client


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    for name in ("CONFIG", "CACHE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def settled(monkeypatch, trusted_times):
    """Files count as old enough to be remembered as soon as they are written."""
    monkeypatch.setattr(user_cache, "MIN_AGE_NS", -10**9)
