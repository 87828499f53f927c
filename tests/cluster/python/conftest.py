"""Clients and file systems for one cluster. Each test has a folder of names of its own."""

import uuid

import fsspec
import pytest

from p2pfs import Client
from p2pfs.client.filesystem.spec import P2pfsFileSystem
from p2pfs.client.rpc.calls import Calls


@pytest.fixture(autouse=True)
def _own_settings(cluster, tmp_path, monkeypatch):
    for name in ("CONFIG", "CACHE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    monkeypatch.setenv("P2PFS_NODE", str(cluster[0].control))
    monkeypatch.chdir(tmp_path)
    fsspec.register_implementation("p2pfs", P2pfsFileSystem, clobber=True)  # the checkout need not be installed
    yield
    P2pfsFileSystem.clear_instance_cache()


@pytest.fixture(scope="module")
def tls_dir(cluster):
    cluster[0].cli("grant", "--role=admin", "--expires=1h", f"--output={cluster.folder / 'tls'}", "tester")
    return cluster.folder / "tls"


@pytest.fixture
def client():
    with Client() as client:
        yield client


@pytest.fixture
def fs(_own_settings):
    fs = fsspec.filesystem("p2pfs")
    yield fs
    fs.client.close()


@pytest.fixture
def top():
    return uuid.uuid4().hex[:12]


@pytest.fixture
def requests(monkeypatch):
    """The verbs that clients have sent, apart from STORE."""
    def counted(real):
        def call(self, deadline, verb, *args, **kwargs):
            verbs.append(verb.name)
            return real(self, deadline, verb, *args, **kwargs)
        return call

    verbs = []
    for method in ("call", "stream"):
        monkeypatch.setattr(Calls, method, counted(getattr(Calls, method)))
    return verbs
