"""Tests which downloads are for their owner alone: what was private, and what may have been. The umask has the rest."""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.all_verbs import send_raw
from devtools.harness.cluster import Node
from p2pfs import Client
from tests.cluster import buckets
from tests.cluster.files.local_files import client as client
from tests.cluster.files.local_files import make, mode, store, without_notes
from tests.cluster.http.http_client import http_request

PATHS = "page", "large-page", "key", "large-key", "closed/diary"
MODES = [0o644, 0o644, 0o600, 0o600, 0o600]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with buckets.serving(tmp_path_factory.mktemp("private"), gateway__listen="127.0.0.1:0") as cluster:
        yield cluster[0]


@pytest.fixture
def tree(client: Client) -> Path:
    tree = make("tree", "page", "key", "closed/diary", "open/page")
    make(tree, "large-page", "large-key", text="x" * 100_000)
    for name in ("key", "large-key", "closed"):
        (tree / name).chmod(0o700)
    return tree


def modes(root: str | Path) -> list[int]:
    return [mode(Path(root, it)) for it in PATHS]


def put_folder(client: Client, name: str) -> None:
    with tarfile.open("folder.tar", "w") as tar:
        tar.add(make("folder", "page") / "page", "page")
    token = client.token(role="store", expires_s=60)
    url = f"{token.url.rstrip('/')}/api/v1/content?path={name}/"
    assert http_request(url, "PUT", Path("folder.tar").read_bytes(), Authorization=f"Bearer {token.token}").status < 300


def edit(client: Client, name: str, *changes: tuple[str, str | None]) -> None:
    send_raw(client, "REPIN", body={"role": "admin"} | {"name": name, "changes": changes})


@pytest.mark.parametrize("bucket", ["plain", "encrypted"])
def test_objects_are_as_private_as_their_files(client: Client, node: Node, tree: Path, bucket: str) -> None:
    client.create_bucket(bucket)
    if bucket == "encrypted":
        rules = [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]
        buckets.boto(node).put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": rules})
    client.store_objects(tree, f"s3://{bucket}/")
    Path("there").mkdir()
    result = node.cli("get", "--update", f"s3://{bucket}/", str(Path("there").absolute()))
    assert "--use-umask" not in result.stderr
    client.get_objects(f"s3://{bucket}/", "copy")
    client.get_objects(f"s3://{bucket}/open/", "open")
    assert modes("there") == modes("copy") == MODES
    assert [mode(it) for it in ("there", "copy", "open", "open/page")] == [0o755, 0o700, 0o755, 0o644]
    assert modes(client.get_objects(f"s3://{bucket}/", "opened", use_umask=True).path) == [0o644] * 5
    for name, expected in (("page", 0o644), ("key", 0o600)):
        client.store(tree / name, name=f"s3://{bucket}/by-path")
        with open(tree / name, "rb") as file:
            client.store(file, name=f"s3://{bucket}/opened")
        for key in (name, "by-path", "opened"):
            assert mode(client.get(f"s3://{bucket}/{key}", f"{name}-{key}")) == expected


def test_a_snapshot_is_as_private_as_its_objects(client: Client, tree: Path) -> None:
    for bucket, folder in (("mixed", tree), ("site", tree / "open")):
        client.create_bucket(bucket)
        client.store_objects(folder, f"s3://{bucket}/")
    assert modes(client.get(client.snapshot("mixed").name, "mixed")) == MODES
    site = client.snapshot("site").name
    assert (mode(client.get(site, "site")), mode("site/page")) == (0o755, 0o644)
    assert client.get(site, make("site", "extra"), update=True, delete=True).deleted == 0


def test_an_upload_over_http_follows_the_umask(client: Client) -> None:
    put_folder(client, "uploaded")
    edit(client, "uploaded", ("second", str(client.stat("uploaded/page").cid)))
    assert (mode(client.get("uploaded", "copy")), mode("copy/page"), mode("copy/second")) == (0o755, 0o644, 0o644)
    assert client.get("uploaded", make("copy", "extra"), update=True, delete=True).deleted == 0


def test_an_edit_over_http_keeps_private_what_it_moves(client: Client, tree: Path) -> None:
    client.store(tree, name="edited")
    key, page = (str(client.stat(f"edited/{it}").cid) for it in ("closed/diary", "open/page"))
    edit(client, "edited", ("closed/diary", None), ("moved", key), ("open/page", None), ("index", page))
    edit(client, "edited", ("closed/diary", page))
    assert modes(client.get("edited", "copy")) == MODES
    assert (mode("copy/moved"), mode("copy/index")) == (0o600, 0o644)


@pytest.mark.parametrize("kind", ["pin", "preserved", "bucket", "names"])
def test_a_share_link_passes_on_what_is_private(client: Client, tree: Path, kind: str) -> None:
    name = f"shared-{kind}"
    if kind == "bucket":
        client.create_bucket(name)
        client.store_objects(tree, name := f"s3://{name}")
    elif kind == "names":
        for path in tree.iterdir():
            client.store(path, name=f"{name}/{path.name}")
    else:
        client.store(tree, name=name, preserve=kind == "preserved")

    def get(path: str, target: str, use_umask: bool = False) -> Path:
        return client.get(client.share(f"{name}/{path}").url, target, use_umask=use_umask)

    assert (modes(get("", "copy")), mode("copy")) == (MODES, 0o700)
    assert (mode(get("open/", "open")), mode("open/page")) == (0o755, 0o644)
    assert [mode(get(it, it)) for it in ("page", "key")] == [0o644, 0o600]
    assert (modes(get("", "opened", use_umask=True)), mode("opened")) == ([0o644] * 5, 0o755)


def test_get_says_when_it_cannot_know(client: Client, node: Node, tree: Path) -> None:
    def notices(*words: str) -> int:
        result = node.cli("get", *words[:-1], str(Path(words[-1]).absolute()))
        return sum("--use-umask" in line for line in result.stderr.splitlines())

    cid = store(client, tree)
    assert notices(cid, "known") == 0
    old, preserved = without_notes(client, cid), without_notes(client, store(client, tree, preserve=True))
    assert (notices(old, "copy"), notices(f"{old}/page", "page"), modes("copy")) == (1, 1, [0o600] * 5)
    assert notices("--update", old, "copy") == notices("--use-umask", old, "opened") == notices(preserved, "exact") == 0
    Path("copy/page").unlink()
    assert (notices("--update", "--dry-run", old, "copy"), notices("--update", old, "copy")) == (0, 1)
    for flags, expected in (([], (True, 0o600)), (["--use-umask"], (False, 0o644))):
        car = Path(f"{len(flags)}.car").absolute()
        assert ("--use-umask" in node.cli("export", f"--output={car}", *flags, old).stderr, mode(car)) == expected
    assert modes(client.get(client.share(old).url, "shared")) == [0o644] * 5
