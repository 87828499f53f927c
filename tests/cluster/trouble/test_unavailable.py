"""With three of five nodes off, every interface says that a stored file is unavailable, and none that it is missing."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.processes import MIB
from devtools.harness.s3 import send
from p2pfs import Client, errors

NAMES = ["small.bin", "large.bin", "coded.bin", "tree/sub/inner.bin"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    folder, port = tmp_path_factory.mktemp("unavailable"), free_port()
    (folder / "tree/sub").mkdir(parents=True)
    for name, size in zip(NAMES, (2000, 3 * MIB, 4 * MIB, 2000), strict=True):
        (folder / name).write_bytes(random.randbytes(size))
    cluster = Cluster(folder, 5)
    node, other, *absent = cluster
    node.options["gateway.listen"] = f"127.0.0.1:{port}"
    with cluster, Client(str(node.control)) as client:
        cids = {it: client.store(folder / it).cid for it in ("small.bin", "large.bin", "tree")}
        client.store(folder / "coded.bin", parity="2+2")
        links = {it: urlsplit(node.json("share", it)[0]["url"]).path for it in ("small.bin", "tree")}
        auth = {"Authorization": f"Bearer {client.token(role='read', expires_s=600).token}"}
        for it in (node, other):
            it.stop()
            for copy in block_copies(it.data_dir):
                copy.unlink()
        absent[0].cli("store", "--name=Late.bin", str(folder / "small.bin"))
        for it in absent:
            it.kill()
        node.start()
        other.start()
        wait_until(lambda: [*node.states().values()].count("dead") == len(absent), 60, "the others count as dead")
        yield SimpleNamespace(node=node, client=client, port=port, cids=cids, links=links, auth=auth)


@pytest.mark.parametrize("name", [*NAMES, "Late.bin"])
def test_the_commands_exit_with_11_and_name_the_file(site: SimpleNamespace, name: str, tmp_path: Path) -> None:
    for command in (("get", name, str(tmp_path / "copy")), ("cat", name)):
        done = site.node.cli(*command, check=False)
        assert done.returncode == 11 and f"{name!r} is unavailable" in done.stderr and "node-e" in done.stderr
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize("name", [*NAMES, "Late.bin"])
def test_the_client_raises(site: SimpleNamespace, name: str) -> None:
    for read in (lambda: b"".join(site.client.read(name)), lambda: site.client.open(name).read()):
        with pytest.raises(errors.Unavailable, match=f"^{name!r} is unavailable"):
            read()


def test_exists_does_not_say_false(site: SimpleNamespace) -> None:
    for ref in ("small.bin", "tree/sub/inner.bin", "Late.bin", "Late.bin/path", *site.cids.values()):
        with pytest.raises(errors.Unavailable):
            site.client.exists(ref)


def test_a_name_that_only_the_absent_nodes_know(site: SimpleNamespace) -> None:
    for command in (("ls",), ("ls", "--versions"), ("stat",), ("rm",), ("restore",), ("share",)):
        assert site.node.cli(*command, "Late.bin", check=False).returncode == 11, command


def test_patterns_and_folders_of_names_still_work(site: SimpleNamespace) -> None:
    assert len(site.node.json("ls", "*l.bin")) == len(site.node.json("rm", "--dry-run", "*l.bin")) == 1


@pytest.mark.parametrize("name", [*NAMES, "Late.bin"])
def test_the_api(site: SimpleNamespace, name: str) -> None:
    response = send(site.port, "GET", f"/api/v1/files/{name}", headers=site.auth)
    assert response.status == 503 and response.headers["Retry-After"]
    assert json.loads(response.body)["error"] == "UNAVAILABLE" and name in json.loads(response.body)["message"]


def test_the_ipfs_gateway_and_share_links(site: SimpleNamespace) -> None:
    paths = [f"/ipfs/{it}" for it in site.cids.values()] + [f"/pins/{it}" for it in (*NAMES, "Late.bin")]
    paths += [site.links["small.bin"], site.links["tree"], site.links["tree"] + "sub/inner.bin"]
    assert {it: send(site.port, "GET", it, headers=site.auth).status for it in paths} == dict.fromkeys(paths, 503)


def test_a_mount(site: SimpleNamespace, tmp_path: Path) -> None:
    for ref in ("tree", "Late.bin"):
        with pytest.raises(errors.Unavailable):
            site.client.mount(tmp_path, ref)
