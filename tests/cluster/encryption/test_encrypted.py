"""Tests encrypted content on real nodes: what reaches their disks, and reading a link through another node."""

import base64
import os
import random
from pathlib import Path
from typing import Any

import pytest

from devtools.demo import is_same_tree
from devtools.harness import forkserver
from devtools.harness.cluster import CLI, Cluster, Node
from p2pfs import CID, Client
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.segments import SEGMENT_BYTES, capacity

FIRST, OTHER = capacity(0), capacity(1)
SECRET_TEXT = b"the treasure is below the third palm tree"


@pytest.fixture(autouse=True)
def _no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def make_tree(folder: Path) -> Path:
    """Create small, empty and multi-segment files, a symlink and directories, with names that are easy to search for.
    """
    tree = folder / "confidential-tree"
    (tree / "passports" / "scans").mkdir(parents=True)
    (tree / "nothing-within").mkdir()
    (tree / "passports" / "größe.txt").write_bytes(SECRET_TEXT)
    (tree / "passports" / "empty.txt").write_bytes(b"")
    (tree / "passports" / "scans" / "anna.tiff").write_bytes(random.randbytes(FIRST + 2 * OTHER + 77))
    (tree / "shortcut").symlink_to("passports/scans/anna.tiff")
    return tree


def store(node: Node, path: Path, *options: str) -> str:
    """Store a path encrypted and return its link."""
    link: str = node.json("store", *(options or ("--encrypt",)), str(path))[0]["link"]
    return link


def sublink(link: str, path: str) -> str:
    named, _, fragment = link.partition("#")
    return f"{named}/{path}#{fragment}"


def cat(node: Node, ref: str, *options: str) -> tuple[int, bytes, bytes]:
    """Exit code, standard output and standard error."""
    done = forkserver.run(CLI.name, f"--node={node.control}", "cat", *options, ref, env=os.environ, timeout=120)
    return done.returncode, done.stdout, done.stderr


def with_wrong_key(link: str) -> str:
    parsed = EncryptedLink.parse(link)
    return str(parsed._replace(value=bytes([parsed.value[0] ^ 1]) + parsed.value[1:]))


def encodings(secret: bytes) -> list[bytes]:
    """Return the encodings in which the bytes could appear in a file."""
    return [
        secret, secret.hex().encode(), base64.b64encode(secret).rstrip(b"="),
        base64.urlsafe_b64encode(secret).rstrip(b"="), base64.b32encode(secret).rstrip(b"=").lower(),
    ]


def files_with(folder: Path, secrets: list[bytes]) -> list[tuple[Path, bytes]]:
    """Return the files below a directory whose name or content contains one of the secrets."""
    found = []
    for path in folder.rglob("*"):
        if path.is_file():
            data = os.fsencode(path.relative_to(folder)) + b"\0" + path.read_bytes()
            found += [(path, secret) for secret in secrets if secret in data]
    return found


# --- what nodes store --------------------------------------------------------------------------------

@pytest.mark.parametrize("how", ["--encrypt", "--key-file", "--passphrase", "--convergent"])
@pytest.mark.trouble
def test_no_plaintext_or_key_on_disk_or_in_logs(
    cluster: Cluster, tmp_path: Path, key_file: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PFS_PASSPHRASE", "a phrase of some words")
    tree = make_tree(tmp_path)
    a, b, _ = cluster
    key_args = [f"--key-file={key_file}"] if how in ("--key-file", "--convergent") else []
    link: str = a.json("store", *key_args, *([] if how == "--key-file" else [how]), str(tree))[0]["link"]
    b.cli(*key_args, "get", link, "-o", str(tmp_path / "back"))
    assert is_same_tree(tree, tmp_path / "back")
    b.cli(*key_args, "ls", sublink(link, "passports"))
    b.cli(*key_args, "stat", sublink(link, "passports/scans/anna.tiff"))
    b.cli(*key_args, "explain", link)
    big = (tree / "passports" / "scans" / "anna.tiff").read_bytes()
    words = [name.encode() for name in ("confidential", "passports", "größe", "anna", "shortcut", "nothing-within")]
    samples = [big[start : start + 24] for start in range(0, len(big), 300_007)]
    secrets = [EncryptedLink.parse(link).value] if how in ("--encrypt", "--convergent") else []
    if key_args:
        secrets.append(key_file.read_bytes())
    keys = [text for secret in secrets for text in encodings(secret)]
    assert files_with(cluster.folder, [SECRET_TEXT, b"a phrase of some words", *words, *samples, *keys]) == []


def test_modes_and_times_come_back(cluster: Cluster, tmp_path: Path) -> None:
    def metadata(tree: Path) -> list[tuple[int, int]]:
        return [(found.st_mode, found.st_mtime_ns) for found in map(Path.lstat, [tree, *sorted(tree.rglob("*"))])]

    tree, copy = make_tree(tmp_path), tmp_path / "copy"
    for number, path in enumerate([*sorted(tree.rglob("*"), reverse=True), tree]):
        if not path.is_symlink():
            path.chmod(0o510 if path.is_dir() else 0o604)
        os.utime(path, ns=(0, 10**18 + number), follow_symlinks=False)
    link = store(cluster[0], tree, "--encrypt", "--preserve")
    cluster[1].cli("get", link, "-o", str(copy))
    assert metadata(copy) == metadata(tree)
    (copy / "passports").chmod(0o700)
    (copy / "passports" / "empty.txt").chmod(0o600)
    cluster[1].cli("get", "--update", link, str(copy))
    assert metadata(copy) == metadata(tree)
    cluster[1].cli("get", sublink(link, "passports/empty.txt"), "-o", str(tmp_path / "one"))
    assert metadata(tmp_path / "one") == metadata(tree / "passports" / "empty.txt")
    for ref in (link, sublink(link, "passports")):
        assert cluster[1].json("stat", ref)[0]["mode"] == 0o510


def test_disk_search_finds_unencrypted_content(cluster: Cluster, tmp_path: Path) -> None:
    tree = make_tree(tmp_path / "plain")
    word = random.randbytes(30)
    (tree / "a-name-in-clear").write_bytes(word)
    cluster[0].cli("store", str(tree))
    try:
        assert {secret for _, secret in files_with(cluster.folder, [word, b"a-name-in-clear"])} == {
            word, b"a-name-in-clear"
        }
    finally:
        cluster[0].cli("rm", tree.name)
        cluster[0].cli("gc")


# --- reading a link through another node -------------------------------------------------------------

def test_a_directory_by_its_link_at_another_node(cluster: Cluster, tmp_path: Path) -> None:
    tree = make_tree(tmp_path)
    a, b, c = cluster
    link = store(a, tree)
    big = (tree / "passports" / "scans" / "anna.tiff").read_bytes()
    rows = {row["name"]: row for row in b.json("ls", link)}
    assert {name: row["type"] for name, row in rows.items()} == {
        "passports": "directory", "nothing-within": "directory", "shortcut": "symlink"
    }
    rows = {row["name"]: row for row in c.json("ls", rows["passports"]["link"])}
    assert rows["größe.txt"]["size"] == len(SECRET_TEXT)
    assert cat(b, rows["größe.txt"]["link"]) == (0, SECRET_TEXT, b"")
    for offset, length in ((0, 1), (FIRST - 1, 2), (FIRST + OTHER - 5, OTHER + 10), (len(big) - 3, 99), (len(big), 5)):
        options = [f"--offset={offset}", f"--length={length}"]
        assert cat(c, sublink(link, "passports/scans/anna.tiff"), *options)[:2] == (0, big[offset : offset + length])
    b.cli("get", sublink(link, "passports"), "-o", str(tmp_path / "part"))
    assert is_same_tree(tree / "passports", tmp_path / "part")
    with Client(str(c.control)) as client, client.open(sublink(link, "passports/scans/anna.tiff")) as file:
        file.seek(FIRST + 3)
        assert file.read(1000) == big[FIRST + 3 : FIRST + 1003]


def test_a_range_fetches_the_segments_that_it_touches(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "ranged"
    path.write_bytes(random.randbytes(16 * OTHER))
    link = store(cluster[0], path, "--encrypt", "--replicas=1")

    def fetched() -> float:
        return sum(node.metric("p2pfs_blocks_fetched_total") for node in cluster)

    before = fetched()
    for node in cluster:
        assert cat(node, link, f"--offset={9 * OTHER}", "--length=10")[0] == 0
    # Each of the two nodes that may lack them fetches the branch, the first leaf (the header) and the range's leaf.
    assert fetched() - before <= 3 * 3


def test_rm_and_restore_by_link(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(random.randbytes(500))
    link = store(cluster[0], path)
    cluster[1].cli("rm", link)
    cluster[1].cli("restore", link)
    assert cat(cluster[0], link)[:2] == (0, path.read_bytes())


# --- decryption failures -----------------------------------------------------------------------------

def test_wrong_key_exits_5_without_output(cluster: Cluster, tmp_path: Path) -> None:
    tree = make_tree(tmp_path)
    out_dir = tmp_path / "here"
    out_dir.mkdir()
    for link in (store(cluster[0], tree), store(cluster[0], tree / "passports" / "scans" / "anna.tiff")):
        wrong = with_wrong_key(link)
        assert cat(cluster[1], wrong)[1] == b""
        done = cluster[1].cli("get", wrong, "-o", str(out_dir / "back"), check=False)
        assert (done.returncode, done.stdout) == (5, ""), done.stderr
        assert wrong.partition("=")[2] not in done.stderr
    assert cluster[1].cli("ls", with_wrong_key(store(cluster[0], tree)), check=False).returncode == 5
    assert os.listdir(out_dir) == []


def forged(node: Node, folder: Path, ciphertext: bytes, link: str) -> str:
    """Return a link with the same key to other ciphertext, simulating forged content that has a valid CID."""
    path = folder / "forged"
    path.write_bytes(ciphertext)
    cid = node.json("store", "--chunker=fixed-1MiB", "--name=", str(path))[0]["cid"]
    return str(EncryptedLink.parse(link)._replace(cid=CID.parse(cid)))


FORGERIES = {
    "a bit of the first segment": lambda data: data[:1000] + bytes([data[1000] ^ 1]) + data[1001:],
    "a bit of the last": lambda data: data[:-30] + bytes([data[-30] ^ 0x80]) + data[-29:],
    "a tag": lambda data: data[: 2 * SEGMENT_BYTES - 1] + bytes([data[2 * SEGMENT_BYTES - 1] ^ 1])
    + data[2 * SEGMENT_BYTES :],
    "the header": lambda data: data[:5] + bytes([data[5] ^ 1]) + data[6:],
    "cut at a segment": lambda data: data[: 2 * SEGMENT_BYTES],
    "cut within one": lambda data: data[: 2 * SEGMENT_BYTES + 500],
    "swapped": lambda data: data[:SEGMENT_BYTES] + data[2 * SEGMENT_BYTES : 3 * SEGMENT_BYTES]
    + data[SEGMENT_BYTES : 2 * SEGMENT_BYTES] + data[3 * SEGMENT_BYTES :],
    "one twice": lambda data: data[: 2 * SEGMENT_BYTES] + data[SEGMENT_BYTES:],
}


@pytest.mark.parametrize("change", FORGERIES.values(), ids=FORGERIES)
@pytest.mark.trouble
def test_tampering_exits_5_and_yields_only_verified_bytes(
    cluster: Cluster, tmp_path: Path, change: Any
) -> None:
    path = tmp_path / "f"
    path.write_bytes(random.randbytes(FIRST + 2 * OTHER + 77))
    link = store(cluster[0], path)
    code, ciphertext, _ = cat(cluster[0], f"ipfs://{EncryptedLink.parse(link).cid}")
    assert code == 0
    assert cat(cluster[1], forged(cluster[0], tmp_path, ciphertext, link))[:2] == (0, path.read_bytes())
    wrong = forged(cluster[0], tmp_path, change(ciphertext), link)
    code, got, _ = cat(cluster[1], wrong)
    assert code == 5
    assert path.read_bytes().startswith(got) and len(got) in (0, FIRST, FIRST + OTHER, FIRST + 2 * OTHER)
    out_dir = tmp_path / "here"
    out_dir.mkdir()
    assert cluster[1].cli("get", wrong, "-o", str(out_dir / "back"), check=False).returncode == 5
    assert os.listdir(out_dir) == []


def test_bit_flip_in_all_replicas_exits_5(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(random.randbytes(FIRST + 2 * OTHER + 77))
    out_dir = tmp_path / "here"
    out_dir.mkdir()
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        link = store(cluster[0], path)
        leaves = 0
        for node in cluster:
            for block in (node.data_dir / "blocks").glob("*/*"):
                if block.stat().st_size == SEGMENT_BYTES:
                    data = bytearray(block.read_bytes())
                    data[-100] ^= 4
                    block.write_bytes(data)
                    leaves += 1
        assert leaves == 2 * 3
        done = cluster[1].cli("get", link, "-o", str(out_dir / "back"), check=False)
        assert done.returncode == 5, done.stderr
        assert os.listdir(out_dir) == []
        # By now the corrupt replicas are quarantined, so no node has the block.
        code, got, error = cat(cluster[0], link)
        assert code in (3, 5), error
        assert got == b""


# --- equal files -------------------------------------------------------------------------------------

def test_convergent_files_are_stored_once_and_only_for_one_secret(
    cluster: Cluster, tmp_path: Path, key_file: Path
) -> None:
    a, b, _ = cluster
    path, same = tmp_path / "f", tmp_path / "g"
    path.write_bytes(random.randbytes(FIRST + 2 * OTHER + 77))
    same.write_bytes(path.read_bytes())
    mine = [f"--key-file={key_file}", "store", "--convergent"]
    first = a.json(*mine, str(path))[0]
    again = b.json(*mine, str(same))[0]
    assert (again["cid"], again["new_blocks"]) == (first["cid"], 0)
    assert cat(b, again["link"])[:2] == (0, path.read_bytes())
    other = tmp_path / "other-key"
    other.write_bytes(os.urandom(32))
    other.chmod(0o600)
    for options in ([f"--key-file={other}", "store", "--convergent"], ["store", "--encrypt"]):
        receipt = a.json(*options, str(path))[0]
        assert receipt["new_blocks"] == receipt["blocks"] == first["blocks"]
