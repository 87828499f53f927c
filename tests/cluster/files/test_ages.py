"""Tests that `NAME@AGE` works through the command, Python, fsspec and HTTP."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client, errors
from p2pfs.client.filesystem.spec import P2pfsFileSystem
from tests.cluster.http.api_client import Api


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "nodes", 2, gateway__listen="127.0.0.1:0") as nodes:
        yield nodes


def test_every_interface_takes_an_age(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    node, api = cluster[1], Api(cluster[1])
    Path("draft").mkdir()
    Path("draft/thesis.md").write_text("first")
    with Client(cluster[0].control) as client:
        cid = client.store("draft", name="work").cid
        assert b"".join(client.read("work@0s/thesis.md")) == b"first"
        assert client.get("work@0s") == Path("work")
        assert not client.exists("work@3w")

    assert node.cli("cat", "work@0s/thesis.md").stdout == "first"
    assert api.request("GET", "files/work@0s/thesis.md").body == b"first"
    assert api.request("GET", "files/work@3w/thesis.md").status == 404
    files = P2pfsFileSystem(str(node.control), skip_instance_cache=True)
    with files.client:
        assert files.cat("work@0s/thesis.md") == b"first" and not files.exists("work@3w")
        with pytest.raises(PermissionError):
            files.rm("work@0s", recursive=True)

    assert api.request("DELETE", "files/work@0s").status == 400
    refusal = node.cli("rm", "work@0s", check=False)
    assert refusal.returncode == errors.UsageError.exit_code
    (exact,) = re.findall(r"work@[0-9a-f]{16}", refusal.stderr)
    assert str(cid) in node.cli("rm", exact).stdout
    assert node.cli("restore", "work@0s", check=False).returncode == errors.UsageError.exit_code
