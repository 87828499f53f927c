"""Tests `find`, and `ls --versions` of a path, with real nodes."""

import io
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.block_copies import copies_of
from devtools.harness.cluster import Cluster
from p2pfs import Client, errors
from p2pfs.client.rpc.calls import Calls

LARGE = bytes(3 << 20)
VERSIONS: list[dict[str, bytes]] = [
    {"notes.txt": b"n"},
    {"notes.txt": b"n", "text/thesis.md": b"first"},
    {"notes.txt": b"nn", "text/thesis.md": b"first"},
    {"notes.txt": b"nn", "text/thesis.md": LARGE, "text/plan.md": b"plan"},
    {"notes.txt": b"nn", "text/plan.md": b"plan"},
]


def store_tree(client: Client, name: str, folder: Path, files: dict[str, bytes]) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    for path, data in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(data)
    client.store(folder, name=name, rehash=True)


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    """A client of another node than the one that stored the versions."""
    with Client(cluster[0].control) as writer:
        for files in VERSIONS:
            store_tree(writer, "lab/work", cluster.folder / "tree", files)
        store_tree(writer, "other/work", cluster.folder / "tree", {"secret.md": b"secret"})
        writer.store(io.BytesIO(b"read me"), name="lab/README.md")
    with Client(cluster[1].control) as reader:
        yield reader


def content(client: Client, ref: object) -> bytes:
    return b"".join(client.read(str(ref)))


def test_the_changes_of_a_file_and_of_a_directory(client: Client, cluster: Cluster) -> None:
    dates = [version.created for version in client.history("lab/work")][::-1]
    removed, changed, added = changes = list(client.changes("lab/work/text/thesis.md"))
    assert [(one.change, one.created, one.size) for one in changes] == [
        ("removed", dates[4], None), ("changed", dates[3], len(LARGE)), ("added", dates[1], len(b"first")),
    ]
    assert (removed.ref, content(client, changed.ref), content(client, added.ref)) == (None, LARGE, b"first")
    assert [one.size for one in client.changes("p2pfs://lab/work/text/")] == [4, len(LARGE) + 4, 5]

    lines = cluster[2].cli("ls", "--versions", "lab/work/text/thesis.md").stdout.splitlines()
    assert [line.split()[1:] for line in lines] == [
        ["removed", "-", "-"], ["changed", str(len(LARGE)), changed.ref], ["added", "5", added.ref],
    ]
    for order in ("--reverse", "--sort=name", "--sort=size"):
        assert len(cluster[2].json("ls", "--versions", order, "lab/work/notes.txt")) == 2
    for path in ("lab/work/never", "lab/none/a", "none"):
        assert cluster[2].cli("ls", "--versions", path, check=False).returncode == errors.NotFound.exit_code


def test_find_searches_names_directories_and_versions(client: Client, cluster: Cluster) -> None:
    def found(*words: str) -> list[str]:
        return cluster[2].cli("find", *words).stdout.splitlines()

    assert found("*.md") == ["lab/README.md", "lab/work/text/plan.md", "other/work/secret.md"]
    assert found("lab") == ["lab/"]
    assert found("*.md", "lab/") == ["lab/README.md", "lab/work/text/plan.md"]
    assert found("*", "lab/work/text") == ["lab/work/text/", "lab/work/text/plan.md"]
    missing = cluster[2].cli("find", "thesis", check=False)
    assert missing.returncode == errors.NotFound.exit_code and "--versions" in missing.stderr

    large, first = client.find("thesis", all_versions=True)
    assert (content(client, large.ref), content(client, first.ref), first.is_current) == (LARGE, b"first", False)
    assert [line.split()[1:] for line in found("--versions", "thesis", "lab/work/text")] == [
        [str(match.size), "older", "lab/work/text/thesis.md", match.ref] for match in (large, first)
    ]
    assert [match.ref for match in client.find("thesis", f"{first.root}/text")] == [first.ref]
    assert found("plan", "lab/work@2200-01-01Z") == ["lab/work@2200-01-01Z/text/plan.md"]


def test_bad_requests_are_refused(client: Client) -> None:
    for pattern, within, error in (
        ("", "", errors.UsageError), ("a" * 2000, "", errors.UsageError), ("a", "s3://bucket/", errors.UsageError),
        ("a", "nowhere", errors.NotFound), ("a", "lab/work/nowhere", errors.NotFound),
        ("a", "lab/\udcff", errors.NotFound), ("a", "x" * 20_000, errors.UsageError),
    ):
        with pytest.raises(error):
            list(client.find(pattern, within))
    link = client.store(io.BytesIO(b"hidden"), encrypt=True).link
    with pytest.raises(errors.UsageError, match="a link cannot be searched"):
        client.find("a", link)


def test_a_limited_client_finds_only_its_part(client: Client, cluster: Cluster, tmp_path: Path) -> None:
    client.grant("alice", tmp_path / "alice", read=["lab/work", "other/work/secret.md"], expires_s=600)
    foreign = client.stat("other/work").cid
    with Client(cluster[2].address, tls_dir=tmp_path / "alice") as alice:
        matches = list(alice.find("*.md", all_versions=True))
        assert {match.path for match in matches} == {"lab/work/text/plan.md", "lab/work/text/thesis.md"}
        assert content(alice, matches[-1].cid) == b"first"
        assert content(alice, list(alice.changes("lab/work/notes.txt"))[-1].cid) == b"n"
        assert list(alice.find("other")) == []
        for within in ("other/", "other/work", "other/work/secret.md", "other/work@0s", str(foreign)):
            with pytest.raises(errors.NotFound):
                list(alice.find("*", within))
        with pytest.raises(errors.NotFound, match="no pin has this name"):
            list(alice.changes("other/work/secret.md"))


@pytest.mark.parametrize("versions", [3, 30])
def test_each_is_one_request(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, versions: int) -> None:
    def counted(real):
        def send(self, deadline, verb, *args, **kwargs):
            sent.append(verb.name)
            return real(self, deadline, verb, *args, **kwargs)
        return send

    for number in range(versions):
        store_tree(client, f"many{versions}", tmp_path / "tree", {"a/b/count": b"%d" % number})
    sent: list[str] = []
    for method in ("call", "stream"):
        monkeypatch.setattr(Calls, method, counted(getattr(Calls, method)))
    assert len(list(client.changes(f"many{versions}/a/b/count"))) == versions
    assert len(list(client.find("count", f"many{versions}", all_versions=True))) == versions
    assert sent == ["CHANGES", "FIND"]


def test_what_cannot_be_read_ends_the_result_with_an_error(tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", 1) as (node,), Client(node.control) as client:
        for text in (b"lost", b"kept"):
            store_tree(client, "work", tmp_path / "tree", {"d/a.md": text})
        lost = list(client.changes("work/d"))[-1].cid
        node.stop()
        for copy in copies_of(lost.multihash, node.data_dir):
            copy.unlink()
        node.start()
        for words in (("find", "--versions", "*.md"), ("ls", "--versions", "work/d/a.md")):
            result = node.cli(*words, check=False)
            assert result.returncode == errors.Unavailable.exit_code and str(lost) in result.stderr
            assert len(result.stdout.splitlines()) == 1
