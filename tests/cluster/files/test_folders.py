"""Names with slashes as folders, `du`, a name that is both a pin and an object, and `cp`."""

import hashlib
import io
import json
import random
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import S3Client, serving
from p2pfs import Client, errors
from p2pfs.client.mount import block_cache, roots
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.upload import link_objects
from tests.cluster.http.http_client import http_request

MIB = 2**20


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    nodes = Cluster(tmp_path_factory.mktemp("folders"), 2, cluster__replicas="2", cluster__write_quorum="2")
    nodes[0].options |= {"gateway.listen": f"127.0.0.1:{free_port()}", "gateway.anonymous": "read"}
    with nodes:
        yield nodes[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control) as client:
        yield client


def store(client: Client, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        client.store(io.BytesIO(data), name=name)


def write_tree(root: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def read_tree(root: Path) -> dict[str, bytes]:
    return {str(it.relative_to(root)): it.read_bytes() for it in root.rglob("*") if it.is_file()}


def read(client: Client, ref: str) -> bytes:
    return b"".join(client.read(ref))


def test_ls_and_get_take_a_folder_of_names(node: Node, client: Client, tmp_path: Path) -> None:
    store(client, {"nlp/a": b"old", "nlp/runs/1": b"one", "nlp2/x": b"x"})
    store(client, {"nlp/a": b"new"})
    client.store(write_tree(tmp_path / "tree", {"sub/f": b"f"}), name="nlp/tree")
    for ref in ("nlp/", "nlp", "p2pfs://nlp/"):
        rows = [(it["name"], it["type"], it["size"]) for it in node.json("ls", ref)]
        assert rows == [("a", "file", 3), ("runs", "folder", None), ("tree", "directory", 1)]
    assert {it["name"] for it in node.json("ls", "-r", "nlp/")} >= {"runs/1", "tree/sub/f"}
    assert node.cli("ls", "nlp/none/", check=False).returncode == errors.NotFound.exit_code

    node.cli("get", "nlp/", str(copy := tmp_path / "in"))
    assert read_tree(copy) == {"a": b"new", "runs/1": b"one", "tree/sub/f": b"f"}
    assert node.cli("get", "nlp/", str(copy), check=False).returncode == errors.Refused.exit_code
    store(client, {"nlp/a": b"newer"})
    assert client.get_folder("nlp", copy, update=True)[1:4] == (0, 1, 2) and (copy / "a").read_bytes() == b"newer"


@pytest.mark.parametrize("odd", ["../escape", "./a", "sub//a"])
def test_a_name_without_a_path_is_never_left_out_silently(node: Node, client: Client, tmp_path: Path, odd: str) -> None:
    store(client, {f"{(top := f'odd{len(odd)}')}/plain": b"yes", f"{top}/{odd}": b"no"})
    done = node.cli("get", f"{top}/", str(tmp_path / "in"), check=False)
    assert done.returncode == 10 and "a part of its name is empty" in done.stderr
    assert read_tree(tmp_path) == {"in/plain": b"yes"}
    client.create_bucket(top)
    with pytest.raises(errors.Refused, match="nothing was copied"):
        client.copy(f"{top}/", f"s3://{top}/")


def test_get_of_a_folder_writes_through_no_link(client: Client, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (tree := tmp_path / "tree").mkdir()
    (tree / "link").symlink_to(outside)
    store(client, {"trap/dir/link/x": b"x"})
    client.remove("trap/dir/link/x")
    client.store(tree, name="trap/dir")
    client.restore("trap/dir/link/x")
    assert len(client.get_folder("trap/", tmp_path / "copy").left_out) == 1
    client.remove("trap/dir")
    assert len(client.get_folder("trap/", tmp_path / "copy", update=True).left_out) == 1
    assert not list(outside.iterdir())


def test_rm_takes_a_folder_only_if_it_is_told_to(node: Node, client: Client) -> None:
    client.create_bucket("logs")
    kept = {"old2": b"same", "old.x/a": b"1", "s3://logs/2024.txt": b"2", "s3://logs/2025/a": b"3"}
    store(client, kept | {"old": b"same", "old/a": b"a", "old/b/c": b"c", "s3://logs/2024/a": b"4"})
    store(client, {"old/a": b"a2", "s3://logs/2024/b/c": b"5"})
    for ref in ("old/b/", "s3://logs/2024/", "s3://logs/"):
        assert "--recursive" in node.cli("rm", ref, check=False).stderr
    for ref in ("", "/", "p2pfs://", "s3://logs/2024", "s3://", "s3://logs/none/", "\udcff/", "s3://logs/\udcff/"):
        assert node.cli("rm", "-r", ref, check=False).returncode in (2, 3), ref
    assert len(node.json("rm", "-r", "--dry-run", "old/", "s3://logs/2024/")) == 6
    assert [it["name"] for it in node.json("rm", "-r", "--keep-last=1", "old/")] == ["old/a"]
    assert read(client, "old/a") == b"a2"
    removed = {it["name"] for it in node.json("rm", "-r", "old/", "s3://logs/2024/")}
    assert removed == {"old", "old/a", "old/b/c", "s3://logs/2024/a", "s3://logs/2024/b/c"}
    assert not any(map(client.exists, removed)) and all(map(client.exists, kept))
    node.cli("restore", "old/*")
    assert read(client, "old/a") == b"a2"


def test_a_name_with_a_slash_removes_no_other_name_of_its_content(client: Client, tmp_path: Path) -> None:
    for name in ("mine", "yours", "third"):
        client.store(write_tree(tmp_path, {"f": b"equal"}), name=name)
    assert [it.name for ref in ("mine/", "p2pfs://third") for it in client.remove(ref)] == ["mine", "third"]
    assert client.exists("yours")


def test_a_name_that_is_a_pin_and_an_object_is_refused_with_both_spellings(node: Node, client: Client) -> None:
    client.create_bucket("both")
    store(client, {"both/key": b"pin", "s3://both/key": b"object", "s3://both/only": b"object", "both/pin": b"pin"})
    for verb in ("cat", "stat", "rm", "share"):
        done = node.cli(verb, "both/key", check=False)
        assert done.returncode == 2 and "p2pfs://both/key" in done.stderr and "s3://both/key" in done.stderr, verb
    assert [read(client, it) for it in ("p2pfs://both/key", "both/pin")] == [b"pin"] * 2
    assert [read(client, it) for it in ("s3://both/key", "both/only")] == [b"object"] * 2
    assert http_request(f"http://{node.options['gateway.listen']}/pins/both/key").body == b"pin"
    store(client, {"both/key": b"pin 2"})
    assert len(client.remove("p2pfs://both/key")) == 2
    with pytest.raises(errors.NotFound):
        client.remove("p2pfs://both/key")
    assert read(client, "both/key") == b"object"


def test_whatever_takes_a_name_takes_the_spelling_of_a_pin(node: Node, client: Client, tmp_path: Path) -> None:
    pin = "p2pfs://spelled/a"
    with client.open(pin, "wb") as file:
        file.write(b"one")
    client.export_car("spelled/a", tmp_path / "car")
    client.import_car(tmp_path / "car", name="p2pfs://spelled/b")
    assert [it.name for it in client.names(pattern="*spelled*")] == ["spelled/b", "spelled/a"]
    for rows in (client.versions(pin), client.history(pin), client.pins(pattern="p2pfs://spelled/a*")):
        assert [it.name for it in rows] == ["spelled/a"]
    assert client.du("p2pfs://spelled/").total.size == 6
    assert client.get(f"{pin}@2200-01-01Z", tmp_path).name == "a"
    assert client.raise_copies(pin, replicas=2).pins == 0
    for ref, count in ((pin, 1), ("p2pfs://spelled/*", 2)):
        assert len(node.json("rm", ref)) == len(node.json("restore", ref)) == count
    url = f"http://{node.options['gateway.listen']}/api/v1/files/p2pfs%3A%2F%2Fspelled/a"
    headers = {"Authorization": f"Bearer {client.token(role='store', expires_s=600).token}", "If-None-Match": "*"}
    assert http_request(url, "PUT", b"two", **headers).status == 412


def test_a_name_may_have_a_hash_sign(client: Client, tmp_path: Path) -> None:
    files = {"run#1": b"small", "run#2": random.randbytes(100_000)}
    store(client, {f"hashes/{name}": data for name, data in files.items()})
    client.get_folder("hashes/", tmp_path)
    assert read_tree(tmp_path) == files and read(client, "p2pfs://hashes/run#1") == b"small"


def test_a_folder_of_names_is_never_taken_for_a_bucket(node: Node, client: Client) -> None:
    client.create_bucket("twin")
    store(client, {"s3://twin/objects/x": b"1", "s3://twin/both/x": b"2", "twin/both/y": b"3", "twin/pins/z": b"4"})
    with pytest.raises(errors.NotFound):
        client.share("p2pfs://twin/objects/")
    done = node.cli("ls", "twin/both/", check=False)
    assert done.returncode == 2 and "p2pfs://twin/both/" in done.stderr and "s3://twin/both/" in done.stderr
    refs = "twin/objects/", "twin/pins/", "p2pfs://twin/both/"
    assert [it["name"] for ref in refs for it in node.json("ls", ref)] == ["objects/x", "z", "y"]


def test_a_mount_stays_with_its_pin(client: Client, tmp_path: Path) -> None:
    blocks = block_cache.Blocks(block_cache.Remote(client._calls, 30), 16 * MIB)
    client.store(write_tree(tmp_path, {"f": b"f"}), name="mounted/dir")
    directory = roots.find_root(blocks, "mounted/dir")
    client.create_bucket("mounted")
    store(client, {"s3://mounted/dir": b"object"})
    assert [name for name, _ in directory.entries()] == [b"f"]
    assert [name for name, _ in roots.find_root(blocks, "p2pfs://mounted/").entries()] == [b"dir"]


def test_get_of_a_folder_fetches_small_files_together(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {f"{it % 2}/{it}": b"%d" % (it // 2) for it in range(12)} | {"empty": b""}
    store(client, {f"small/{name}": data for name, data in files.items()})
    (secret := write_tree(tmp_path, {"secret": b"secret"}) / "secret").chmod(0o600)
    client.store(secret, name="small/secret")
    verbs, real = list[str](), Calls.call
    monkeypatch.setattr(Calls, "call", lambda *args, **more: verbs.append(args[2].name) or real(*args, **more))
    copy = tmp_path / "copy"
    assert client.get_folder("small/", copy)[1:4] == (14, 0, 0)
    assert read_tree(copy) == files | {"secret": b"secret"}
    assert [bool((copy / it).stat().st_mode & stat.S_IROTH) for it in ("0/0", "secret")] == [True, False]
    write_tree(copy, {"0/0": b"x", "1/1": b"0 and more"})
    (copy / "0/2").unlink()
    assert client.get_folder("small/", copy, update=True)[1:4] == (1, 2, 11)
    assert read_tree(copy) == files | {"secret": b"secret"} and verbs.count("RESOLVE") <= 3  # those that differ


def test_cp_makes_objects_without_sending_or_storing_their_bytes(node: Node, client: Client, tmp_path: Path) -> None:
    files = {"big": random.randbytes(3 * MIB), "sub/secret": b"secret"}
    write_tree(tree := tmp_path / "tree", files).chmod(0o755)
    (tree / "sub/secret").chmod(0o600)
    client.store(tree, name="site/v1")
    client.create_bucket("www")
    used = client.room().used
    assert [it["name"] for it in node.json("cp", "site/v1/big", "s3://www/")] == ["s3://www/big"]
    assert [it["name"] for it in node.json("cp", "site/v1/big", "s3://www/other")] == ["s3://www/other"]
    assert {it["name"] for it in node.json("cp", "site/", "s3://www/all")} == {f"s3://www/all/v1/{it}" for it in files}
    assert client.room().used == used > 0
    client.get_objects("s3://www/all/v1/", back := tmp_path / "back")
    assert read_tree(back) == files
    assert [bool((back / it).stat().st_mode & stat.S_IROTH) for it in files] == [True, False]
    (tree / "link").symlink_to("big")
    client.store(tree, name="site/v2")
    for source, target, code in (("site/v2", "s3://www/v2/", 9), ("site/v1", "local", 2), ("none", "s3://www/", 3)):
        assert node.cli("cp", source, target, check=False).returncode == code
    assert not list(client.objects("s3://www/v2/"))


@pytest.mark.parametrize("parity", ["off", "2+1"])
def test_cp_links_small_files_together(parity: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {f"{it}.txt": b"%d" % (it // 2) for it in range(200)} | {"empty": b"", "large": random.randbytes(70_000)}
    with serving(tmp_path / "nodes", cluster__parity=parity) as (nodes, ports), Client(nodes[0].control) as client:
        client.store(write_tree(tmp_path / "tree", files), name="tree")
        client.create_bucket("www")
        verbs, real = list[str](), Calls.call
        monkeypatch.setattr(Calls, "call", lambda *args, **more: verbs.append(args[2].name) or real(*args, **more))
        assert [it.name for it in client.copy("tree", "s3://www/")] == sorted(f"s3://www/{it}" for it in files)
        assert verbs.count("LINKOBJECTS") == 2 and verbs.count("LINKOBJECT") == 1
        client.remove("tree")
        client.gc(empty_trash=True)
        nodes[0].kill()
        s3 = S3Client(ports[1:])
        wait_until(lambda: s3("HEAD", "/www/empty").status == 200, 30, "the others have a leader")
        assert {it: s3("GET", f"/www/{it}").body for it in files} == files
        headers = s3("HEAD", "/www/7.txt").headers
        assert (headers["etag"], headers["content-type"]) == (f'"{hashlib.md5(b"3").hexdigest()}"', "text/plain")


def test_cp_links_singly_what_a_batch_has_omitted(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    store(client, files := {"omitted/small": b"small", "omitted/large": random.randbytes(100_000)})
    client.create_bucket("omitted")
    monkeypatch.setattr(link_objects, "MAX_SMALL", MIB)
    client.copy("omitted/", "s3://omitted/omitted/")
    assert {it: read(client, f"s3://omitted/{it}") for it in files} == files


def test_cp_refuses_a_bad_target_before_it_copies(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfs.client.api.folders.FILES_AT_ONCE", 1)
    store(client, {"targets/strict/a": b"a", f"targets/strict/{'z' * 200}": b"z"})
    client.create_bucket("strict")
    for target in ("s3://", f"s3://strict/{'k' * 900}/"):
        with pytest.raises(errors.UsageError):
            client.copy("targets/", target)
    assert not list(client.objects("s3://strict/"))


def test_du_counts_versions_redundancy_and_what_others_share(node: Node, client: Client) -> None:
    def du(*args: str) -> list[tuple[str, int, int, int]]:
        rows = node.json("du", *args)
        return [(it["name"], *(round(it[key] / MIB) for key in ("size", "space", "frees"))) for it in rows]

    a, b, c, d = (random.randbytes(MIB) for _ in range(4))
    client.create_bucket("shared")
    store(client, {"du/x/model": a + b, "du/y": c})
    store(client, {"du/x/model": a + c, "s3://shared/sub/key": a + d})
    assert du("du/") == du("du") == [("du/x/", 2, 6, 2), ("du/y", 1, 2, 0), ("du/", 3, 6, 4)]
    assert du("du/y") == [("du/y", 1, 2, 0)]
    assert du("s3://shared") == [("s3://shared/sub/", 2, 4, 2), ("s3://shared/", 2, 4, 2)]
    assert {("du/", 3, 6, 4), ("s3://shared/", 2, 4, 2)} < set(du())
    client.remove("s3://shared/sub/key")
    assert du("du/")[-1] == ("du/", 3, 6, 6)
    assert node.cli("du", "du/none/", check=False).returncode == errors.NotFound.exit_code

    url = f"http://{node.options['gateway.listen']}/api/v1/du?prefix=du/"
    token = client.token(role="read", expires_s=600)
    assert http_request(url).status in (401, 403)  # it would name the objects of private buckets
    answer = json.loads(http_request(url, Authorization=f"Bearer {token.token}").body)
    assert answer["is_current"] and answer["usage"]["total"]["size"] == 3 * MIB
