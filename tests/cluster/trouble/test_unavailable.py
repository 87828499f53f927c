"""With three of five nodes off, every interface says that a stored file is unavailable, and none that it is missing."""

import errno
import itertools
import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.processes import MIB
from devtools.harness.s3 import S3Client, make_key, send
from p2pfs import Client, errors
from tests.cluster.http.sites import INDEX, Sites
from tests.cluster.mount.mounts import mounted

NAMES = ["small.bin", "large.bin", "coded.bin", "tree/sub/inner.bin"]
OBJECTS = ["s3://docs/index.html", "docs/index.html", "s3://late/key"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    folder, port = tmp_path_factory.mktemp("unavailable"), free_port()
    (folder / "tree/sub").mkdir(parents=True)
    for name, size in zip(NAMES, (2000, 3 * MIB, 4 * MIB, 2000), strict=True):
        (folder / name).write_bytes(random.randbytes(size))
    cluster = Cluster(folder, 5)
    node, *others = cluster
    node.options |= {it: f"127.0.0.1:{free_port()}" for it in ("s3.listen", "s3.website_listen")}
    node.options |= {"gateway.listen": f"127.0.0.1:{port}", "s3.website_domains": "sites.test"}
    with cluster, Client(str(node.control)) as client:
        cids = {it: client.store(folder / it).cid for it in ("small.bin", "large.bin", "tree")}
        client.store(folder / "coded.bin", parity="2+2")
        make_key(node.control)
        (sites := Sites(node)).make("docs", INDEX, "index.html")
        links = {it: urlsplit(node.json("share", it)[0]["url"]).path for it in ("small.bin", "tree", OBJECTS[0])}
        wait_until(lambda: len(client.status().ledger.voters) == 5, 60, "all vote")
        other, *absent = others  # so that buckets have no majority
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
        # An earlier token might have been revoked by the absent nodes.
        auth = {"Authorization": f"Bearer {client.token(role='read', expires_s=600).token}"}
        yield SimpleNamespace(
            node=node, client=client, port=port, cids=cids, links=links, auth=auth, sites=sites, voter=absent[-1].name
        )


@pytest.mark.parametrize("name", [*NAMES, "Late.bin", OBJECTS[0]])
def test_the_commands_exit_with_11_and_name_the_file(site: SimpleNamespace, name: str, tmp_path: Path) -> None:
    for command in (("get", name, str(tmp_path / "copy")), ("cat", name)):
        done = site.node.cli(*command, check=False)
        assert done.returncode == 11 and f"{name!r} is unavailable" in done.stderr and site.voter in done.stderr
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize("name", [*NAMES, "Late.bin"])
def test_the_client_raises(site: SimpleNamespace, name: str) -> None:
    for read in (lambda: b"".join(site.client.read(name)), lambda: site.client.open(name).read()):
        with pytest.raises(errors.Unavailable, match=f"^{name!r} is unavailable"):
            read()


def test_exists_does_not_say_false(site: SimpleNamespace) -> None:
    for ref in ("small.bin", "tree/sub/inner.bin", "Late.bin", "Late.bin/path", *OBJECTS, *site.cids.values()):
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
    paths += [site.links[OBJECTS[0]]]
    assert {it: send(site.port, "GET", it, headers=site.auth).status for it in paths} == dict.fromkeys(paths, 503)


def test_a_mount(site: SimpleNamespace, tmp_path: Path) -> None:
    for ref in ("tree", "Late.bin"):
        with pytest.raises(errors.Unavailable):
            site.client.mount(tmp_path, ref)


def test_a_mount_denies_no_name(site: SimpleNamespace, tmp_path: Path) -> None:
    paths = ["pins/Late.bin", "versions/pins/Late.bin", *(f"pins/{it}" for it in NAMES), "buckets/docs/index.html"]
    with mounted(site.node.control, root := tmp_path / "mount", "--timeout=3s"):
        for path in paths:
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                (root / path).read_bytes()
    with mounted(site.node.control, root := tmp_path / "offline", "--timeout=3s", "--offline"):
        assert "small.bin" in os.listdir(root / "pins")
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            (root / "pins/Late.bin").read_bytes()


def test_buckets_in_the_commands(site: SimpleNamespace, tmp_path: Path) -> None:
    for command in (("ls", "s3://docs"), ("ls", "--versions", OBJECTS[0]), ("get", "s3://docs/", str(tmp_path / "to"))):
        assert site.node.cli(*command, check=False).returncode == 11, command
    with pytest.raises(errors.Unready):  # which is what programs for 0.9 catch
        site.client.stat(OBJECTS[0])


def test_s3_and_websites(site: SimpleNamespace) -> None:
    s3 = S3Client([site.sites.s3_port])
    for method, path in itertools.product(("GET", "HEAD"), ("/docs/index.html", "/docs", "/late/key")):
        assert s3(method, path).status == 503, (method, path)
    assert [site.sites.get(it, "/").status for it in ("docs", "late")] == [503, 503]


@pytest.mark.parametrize(("route", "path"), [
    *itertools.product(("file", "content", "history"), ("Late.bin", OBJECTS[0])),
    ("metadata", OBJECTS[0]), ("archive", "Late.bin/"), ("folder", "Late.bin/"), ("folder", "tree/sub/"),
])
def test_the_console(site: SimpleNamespace, route: str, path: str) -> None:
    assert send(site.port, "GET", f"/api/v1/{route}?path={path}", headers=site.auth).status == 503
