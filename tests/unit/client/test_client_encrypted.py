"""Tests client-side encryption against an honest node, and against one that tampers with the data."""

import errno
import io
import os
import random
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfs import Client, errors
from p2pfs.client.download import decrypt, encrypted_dir, get_file
from p2pfs.client.encryption_secrets import Settings, read_key_file
from p2pfs.client.settings import read_settings
from p2pfs.client.thread_map import map_ordered
from p2pfs.client.upload import encrypt as upload_encrypt
from p2pfs.client.upload.encrypt import FileEncryptor
from p2pfs.formats.crypt import directory_index, keys, segments
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.segments import SEGMENT_BYTES, Cipher
from p2pfs.protocol import wire
from tests.unit.cli.runner import Runner
from tests.unit.client.fake_node import FakeConnection, FakeNode

FIRST_CAPACITY, CAPACITY = segments.capacity(0), segments.capacity(1)
SECRET = "correct horse battery staple"


@pytest.fixture(autouse=True)
def no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Hide the developer's client.ini, and return the path where a test can create one."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config" / "p2pfs" / "client.ini"


@pytest.fixture(autouse=True)
def quick_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the minimum scrypt cost. CLI commands run in their own processes and keep the default."""
    monkeypatch.setattr(keys, "SCRYPT_LOG_N", keys.MIN_SCRYPT_LOG_N)


@pytest.fixture
def keyed(node: FakeNode, key_file: Path) -> Client:
    return Client(node.address, key_file=key_file, passphrase=SECRET)


def write_random(path: Path, size: int) -> bytes:
    data = random.Random(size).randbytes(size)
    path.write_bytes(data)
    return data


def store_link(client: Client, source: Path | io.BytesIO, **options: object) -> str:
    link = client.store(source, **{"encrypt": True, **options}).link  # type: ignore[arg-type]
    assert link is not None
    return link


def sublink(link: str, path: str) -> str:
    named, _, fragment = link.partition("#")
    return f"{named}/{path}#{fragment}"


def seen_by_node(node: FakeNode) -> bytes:
    """Return all content and names that the node holds, and all requests that it received."""
    def flatten(tree: object) -> bytes:
        if isinstance(tree, dict):
            return b"".join(name + flatten(child) for name, child in tree.items())
        return tree if isinstance(tree, bytes) else repr(tree).encode()

    return b"".join(map(flatten, node.trees.values())) + repr((node.requests, node.pinned, node.options)).encode()


def tamper(node: FakeNode, link: str, change: Callable[[bytes], bytes]) -> None:
    """Make the node return modified ciphertext for a link."""
    cid = str(EncryptedLink.parse(link).cid)
    old = node.trees[cid]
    assert isinstance(old, bytes)
    node.trees[cid] = node.trees[node.put(change(old))]


# --- round trips -------------------------------------------------------------------------------------

@pytest.mark.trouble
@pytest.mark.parametrize(
    "size",
    [
        0,
        1,
        FIRST_CAPACITY - 1,
        FIRST_CAPACITY,
        FIRST_CAPACITY + 1,
        FIRST_CAPACITY + CAPACITY,
        FIRST_CAPACITY + CAPACITY + 1,
        5 * CAPACITY,
    ],
)
def test_round_trip_at_segment_boundaries(node: FakeNode, client: Client, here: Path, size: int) -> None:
    data = write_random(here / "f", size)
    for source in (here / "f", io.BytesIO(data)):
        link = store_link(client, source)
        assert node.options["chunker"] == "fixed-1MiB"
        assert b"".join(client.read(link)) == data
        assert client.get(link, "back", force=True).read_bytes() == data
        assert client.stat(link).size == size
        assert node.trees[str(EncryptedLink.parse(link).cid)] not in (data, b"")


@pytest.mark.trouble
@given(st.integers(0, FIRST_CAPACITY + 2 * CAPACITY), st.integers(0, FIRST_CAPACITY + 2 * CAPACITY))
@settings(max_examples=30, deadline=None)
def test_ranges_equal_slices(one: int, other: int) -> None:
    _, client, link, data = SHARED
    start, length = min(one, other), abs(one - other)
    assert b"".join(client.read(link, start, length)) == data[start : start + length]
    with client.open(link) as file:
        file.seek(start)
        assert file.read(length) == data[start : start + length]


SHARED: tuple[FakeNode, Client, str, bytes]


@pytest.fixture(autouse=True, scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> object:
    """One stored file, shared by all Hypothesis examples."""
    global SHARED
    folder = tmp_path_factory.mktemp("shared")
    data = write_random(folder / "f", FIRST_CAPACITY + 2 * CAPACITY - 5)
    with FakeNode(folder) as node, Client(node.address) as client:
        SHARED = node, client, store_link(client, folder / "f", encrypt="link"), data
        yield


def test_a_range_asks_for_its_segments_only(node: FakeNode, client: Client, here: Path) -> None:
    data = write_random(here / "f", 5 * CAPACITY)
    link = store_link(client, here / "f")
    node.requests.clear()
    assert b"".join(client.read(link, 3 * CAPACITY, 1)) == data[3 * CAPACITY : 3 * CAPACITY + 1]
    reads = [(int(offset), int(length)) for verb, _, offset, length in
             (request for request in node.requests if request[0] == "READ")]
    assert reads == [(0, 40), (3 * SEGMENT_BYTES, SEGMENT_BYTES)]


def make_tree(here: Path, count: int = 5) -> Path:
    tree = here / "tree"
    (tree / "docs" / "old").mkdir(parents=True)
    (tree / "empty").mkdir()
    (tree / "docs" / "größe.txt").write_bytes(b"marker of a small file")
    write_random(tree / "docs" / "old" / "big", 2 * CAPACITY)
    (tree / "docs" / "nothing").write_bytes(b"")
    (tree / "link").symlink_to("docs/old")
    os.symlink(b"\xff\xfe", bytes(tree / "odd"))
    for number in range(count):
        (tree / "docs" / f"n{number}").write_bytes(b"%d" % number)
    return tree


def read_tree(path: Path) -> dict[str, object]:
    if path.is_symlink():
        return {"": os.readlink(path)}
    if path.is_dir():
        return {child.name: read_tree(child) for child in path.iterdir()}
    return {"": path.read_bytes()}


@pytest.mark.trouble
def test_directory_round_trip(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert directory_index.stream_path(1023) == "0/1023" and directory_index.stream_path(1024) == "1/0", (
        "what is stored stays where it is"
    )
    for module in (directory_index, encrypted_dir):
        monkeypatch.setattr(module, "GROUP", 32)
    tree = make_tree(here, 65)
    link = store_link(client, tree)
    root = node.trees[str(EncryptedLink.parse(link).cid)]
    assert isinstance(root, dict) and set(root) == {b"0", b"1", b"2", b"index"}
    assert read_tree(client.get(link, "back")) == read_tree(tree)
    assert read_tree(client.get(sublink(link, "docs/old"))) == read_tree(tree / "docs" / "old")
    assert sorted(entry.name for entry in client.ls(link)) == sorted(os.listdir(tree))
    assert {entry.name: entry.size for entry in client.ls(sublink(link, "docs/old"))} == {"big": 2 * CAPACITY}
    for entry in client.ls(sublink(link, "docs")):
        if entry.type == "file" and entry.name.startswith("n2"):
            assert entry.link is not None
            assert b"".join(client.read(entry.link)) == (tree / "docs" / entry.name).read_bytes()
    assert client.stat(sublink(link, "link")).target == "docs/old"
    assert os.readlink(client.get(sublink(link, "link"))) == "docs/old"
    assert client.stat(link).entries == 4 and client.stat(link).type == "directory"
    assert client.get(sublink(link, "docs/größe.txt")).read_bytes() == b"marker of a small file"


@pytest.mark.trouble
def test_missing_path_is_not_found(client: Client, here: Path) -> None:
    link = store_link(client, make_tree(here))
    for path in ("missing", "docs/old/big/x", "index", "0", "0/0"):
        with pytest.raises(errors.NotFound):
            client.stat(sublink(link, path))
    for call in (client.read, client.open):
        with pytest.raises(errors.UsageError):
            list(call(link))
    with pytest.raises(errors.UsageError):
        list(client.ls(sublink(link, "docs/n0")))
    with pytest.raises(errors.UsageError):
        client.explain(sublink(link, "docs"))


# --- no plaintext reaches a node ---------------------------------------------------------------------

@pytest.mark.trouble
@pytest.mark.parametrize("encrypt", ["link", "key-file", "passphrase", "convergent"])
def test_a_node_gets_neither_names_nor_content_nor_keys(
    node: FakeNode, keyed: Client, key_file: Path, here: Path, encrypt: str
) -> None:
    tree = make_tree(here)
    link = store_link(keyed, tree, encrypt=encrypt)
    single = store_link(keyed, tree / "docs" / "größe.txt", encrypt=encrypt)
    keyed.get(link, "back")
    list(keyed.ls(sublink(link, "docs")))
    assert b"".join(keyed.read(single)) == b"marker of a small file"
    keyed.explain(sublink(link, "docs/n1")).close()
    keyed.export_car(sublink(link, "docs/n1"), io.BytesIO())
    keyed.remove(single)
    seen = seen_by_node(node)
    big = (tree / "docs" / "old" / "big").read_bytes()
    names = (b"marker", "größe".encode(), b"nothing")  # shorter names occur by chance in megabytes of ciphertext
    key = (key_file.read_bytes(), key_file.read_bytes().hex().encode(), SECRET.encode())
    root_keys = [keyed._secrets.root_key(EncryptedLink.parse(text)) for text in (link, single)]  # a salt is no secret
    for secret in (*names, *key, big[:32], big[-32:], link.partition("#")[2].encode(), *root_keys):
        assert secret not in seen, secret
    assert not node.options.get("name")


def test_encrypted_pin_takes_explicit_name(node: FakeNode, client: Client, here: Path) -> None:
    write_random(here / "f", 5)
    link = store_link(client, here / "f", name="diary")
    assert node.options["name"] == "diary" and client.stat(link).pins == ["diary"]


def test_rm_and_restore_take_links(client: Client, here: Path) -> None:
    write_random(here / "f", 5)
    link = store_link(client, here / "f")
    assert client.remove(link)[0].cid == client.restore(link)[0].cid == EncryptedLink.parse(link).cid


# --- keys --------------------------------------------------------------------------------------------

@pytest.mark.parametrize(("encrypt", "wrong"), [
    ("key-file", {"passphrase": SECRET}), ("passphrase", {"passphrase": SECRET + "!"}),
    ("key-file", {}), ("passphrase", {}),
])
def test_keys_outside_of_the_link(
    node: FakeNode, keyed: Client, here: Path, tmp_path: Path, encrypt: str, wrong: dict[str, str]
) -> None:
    data = write_random(here / "f", 500)
    link = store_link(keyed, here / "f", encrypt=encrypt)
    assert b"".join(keyed.read(link)) == data
    other_key = tmp_path / "other"
    other_key.write_text("00" * 32 + "\n")
    other_key.chmod(0o400)
    if wrong:
        with Client(node.address, key_file=other_key, **wrong) as other, pytest.raises(errors.Corrupt):
            other.get(link, "back")
    else:
        with Client(node.address) as other, pytest.raises(errors.UsageError, match="this requires a"):
            other.get(link, "back")
    assert os.listdir() == ["f"]


@pytest.mark.trouble
def test_convergent_dedup_is_per_secret(node: FakeNode, keyed: Client, here: Path) -> None:
    for size in (0, 100, 2 * CAPACITY):
        write_random(here / "f", size)
        write_random(here / "g", size)
        one, same = (store_link(keyed, here / name, encrypt="convergent") for name in "fg")
        assert one == same
        assert b"".join(keyed.read(one)) == (here / "f").read_bytes()
        (here / "key").write_bytes(bytes(32))
        (here / "key").chmod(0o600)
        with Client(node.address, key_file=here / "key") as other:
            assert (
                EncryptedLink.parse(store_link(other, here / "f", encrypt="convergent")).cid
                != EncryptedLink.parse(one).cid
            )
        assert store_link(keyed, here / "f") != store_link(keyed, here / "f")
        (here / "f").write_bytes((here / "f").read_bytes() + b"!")
        changed = EncryptedLink.parse(store_link(keyed, here / "f", encrypt="convergent"))
        ciphertext = node.trees[str(changed.cid)]
        assert isinstance(ciphertext, bytes) and ciphertext[:40] != node.trees[str(EncryptedLink.parse(one).cid)][:40]  # type: ignore[index]


@pytest.mark.trouble
def test_equal_files_in_directories_are_stored_once(node: FakeNode, keyed: Client, here: Path) -> None:
    tree = make_tree(here)
    write_random(tree / "again", 2 * CAPACITY)
    link = store_link(keyed, tree, encrypt="convergent")
    assert read_tree(keyed.get(link, "back")) == read_tree(tree)
    before = set(node.trees)
    keyed.store(tree, encrypt="convergent")
    assert sum(isinstance(node.trees[cid], bytes) for cid in set(node.trees) - before) == 1, "only the index is new"


def test_convergent_store_detects_change_between_passes(
    node: FakeNode, keyed: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_random(here / "f", 3 * CAPACITY)
    original = FileEncryptor._encrypt

    def change_then_encrypt(*args: object) -> memoryview:
        with open(here / "f", "r+b") as file:
            file.seek(CAPACITY + 5)
            file.write(b"changed")
        return original(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(FileEncryptor, "_encrypt", change_then_encrypt)
    # The final check would also detect the change, but only after the bytes were sent.
    with pytest.raises(errors.Refused, match="between the two read passes"):
        keyed.store(here / "f", encrypt="convergent")
    assert node.pinned == {}


def test_a_stream_has_no_convergent_key(keyed: Client) -> None:
    with pytest.raises(errors.UsageError, match="content twice"):
        keyed.store(io.BytesIO(b"x"), encrypt="convergent")


def test_a_file_that_changes_meanwhile_is_refused(
    node: FakeNode, client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_random(here / "f", 2 * CAPACITY)
    original = FileEncryptor._encrypt

    def truncate_then_encrypt(*args: object) -> memoryview:
        os.truncate(here / "f", 10)
        return original(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(FileEncryptor, "_encrypt", truncate_then_encrypt)
    with pytest.raises(errors.Refused, match="shorter"):
        client.store(here / "f", encrypt=True)
    assert node.pinned == {}


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o777])
def test_a_key_that_others_can_read_is_refused_with_the_remedy(key_file: Path, mode: int) -> None:
    key_file.chmod(mode)
    with pytest.raises(errors.Refused, match=f"chmod 600 {key_file}"):
        read_key_file(str(key_file))
    key_file.chmod(0o400)
    assert read_key_file(str(key_file)) == key_file.read_bytes()


@pytest.mark.parametrize("up", [0, 1, 2])
def test_dangling_client_ini_is_an_error(
    client: Client, no_settings: Path, tmp_path: Path, up: int
) -> None:
    link_path = [no_settings, *no_settings.parents][up]
    link_path.parent.mkdir(parents=True, exist_ok=True)
    link_path.symlink_to(tmp_path / "not mounted")
    (tmp_path / "f").write_bytes(b"to be encrypted always")
    with pytest.raises(errors.ConfigError, match="dangling symbolic link"):
        client.store(tmp_path / "f")


def test_home_that_is_not_a_directory(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_CONFIG_HOME")
    monkeypatch.setenv("HOME", "/dev/null")
    with Client(node.address) as client:
        assert client.store(io.BytesIO(b"x")).link is None


def test_client_ini(node: FakeNode, here: Path, no_settings: Path, key_file: Path) -> None:
    write_random(here / "f", 5)
    no_settings.parent.mkdir(parents=True)
    no_settings.write_text(f"[store]\nencrypt = always\nkey = key-file\nkey_file = {key_file}\n")
    assert read_settings() == Settings("always", "key-file", str(key_file))
    with Client(node.address) as client:
        link = client.store(here / "f").link
        assert link is not None and "#f=" in link
        assert b"".join(client.read(link)) == (here / "f").read_bytes()
        assert client.store(here / "f", encrypt=False).link is None
        assert "#k=" in store_link(client, here / "f", encrypt="link")
        with pytest.raises(errors.UsageError, match="encrypt = 'yes'"):
            client.store(here / "f", encrypt="yes")
    for wrong in ("encrypt = always\n", "[store]\nencrypt = yes\n", "[store]\nencript = always\n", "[other]\n",
                  "[DEFAULT]\nencrypt = always\n", "[store]\nkey = none\n", "[store]\n" + "#" * 5000,
                  "[store]\nencrypt\n", "[store]\nencrypt = always  # all of it\n",
                  "[store]\nkey_file = $HOME/key\n"):
        no_settings.write_text(wrong)
        with Client(node.address) as client, pytest.raises(errors.ConfigError, match=r"client\.ini"):
            client.store(here / "f")
    for wrong, message in (
        ("[store]\nencrypt = always\nhunter2\n", "line 3: neither a"),
        ("hunter2\n[store]\n", "line 1: this line comes before"),
    ):
        no_settings.write_text(wrong)
        with pytest.raises(errors.ConfigError, match=rf"client\.ini {message}") as caught:
            read_settings()
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_a_client_ini_as_any_editor_saves_it(no_settings: Path, encoding: str, end: str) -> None:
    no_settings.parent.mkdir(parents=True)
    text = '# mine\n[store]\nencrypt: "Always"\nkey = key-file\nkey_file = "/home/me/Schlüssel"\n'
    no_settings.write_bytes(text.replace("\n", end).encode(encoding))
    assert read_settings() == Settings("always", "key-file", "/home/me/Schlüssel")


# --- tampering ---------------------------------------------------------------------------------------

@pytest.mark.trouble
def test_flipped_byte_is_detected(node: FakeNode, client: Client, here: Path) -> None:
    (here / "f").write_bytes(b"small")
    link = store_link(client, here / "f")
    cid = str(EncryptedLink.parse(link).cid)
    good = node.trees[cid]
    assert isinstance(good, bytes)
    os.unlink("f")
    for at in range(len(good)):
        changed = good[:at] + bytes([good[at] ^ 0x80]) + good[at + 1 :]
        node.trees[cid] = changed
        node.put(changed)
        for call in (client.read, client.get, client.open):
            with pytest.raises(errors.Corrupt):
                list(call(link))
    assert os.listdir() == []


SEGMENT_CHANGES = {
    "cut": lambda data: data[: 2 * SEGMENT_BYTES],
    "middle cut": lambda data: data[:SEGMENT_BYTES] + data[2 * SEGMENT_BYTES :],
    "swapped": lambda data: data[:SEGMENT_BYTES] + data[2 * SEGMENT_BYTES : 3 * SEGMENT_BYTES]
    + data[SEGMENT_BYTES : 2 * SEGMENT_BYTES] + data[3 * SEGMENT_BYTES :],
    "twice": lambda data: data[: 2 * SEGMENT_BYTES] + data[SEGMENT_BYTES:],
    "appended": lambda data: data + bytes(SEGMENT_BYTES),
    "shortened": lambda data: data[:-1],
    "empty": lambda data: b"",
}


@pytest.mark.trouble
@pytest.mark.parametrize("change", SEGMENT_CHANGES.values(), ids=SEGMENT_CHANGES)
def test_segment_tampering_is_detected(
    node: FakeNode, client: Client, here: Path, change: Callable[[bytes], bytes]
) -> None:
    data = write_random(here / "f", FIRST_CAPACITY + 2 * CAPACITY + 100)
    link = store_link(client, here / "f")
    tamper(node, link, change)
    got: list[bytes] = []
    with pytest.raises(errors.Corrupt):
        got.extend(client.read(link))
    assert data.startswith(b"".join(got))
    with pytest.raises(errors.Corrupt):
        client.get(link, "back")
    assert os.listdir() == ["f"]


def test_truncation_is_detected(node: FakeNode, client: Client, here: Path) -> None:
    write_random(here / "f", FIRST_CAPACITY + 2 * CAPACITY)
    link = store_link(client, here / "f")
    tamper(node, link, lambda data: data[:SEGMENT_BYTES])
    for operation in (client.stat, client.open, lambda link: list(client.read(link, FIRST_CAPACITY + CAPACITY, 10))):
        with pytest.raises(errors.Corrupt):
            operation(link)


def test_substituted_file_is_detected(node: FakeNode, keyed: Client, here: Path) -> None:
    write_random(here / "f", 100)
    write_random(here / "g", 100)
    for encrypt in ("key-file", "passphrase", "link"):
        one, other = (store_link(keyed, here / name, encrypt=encrypt) for name in "fg")
        node.trees[str(EncryptedLink.parse(one).cid)] = node.trees[str(EncryptedLink.parse(other).cid)]
        with pytest.raises(errors.Corrupt):
            list(keyed.read(one))


@pytest.mark.trouble
def test_swapped_directory_files_are_detected(node: FakeNode, client: Client, here: Path) -> None:
    link = store_link(client, make_tree(here))
    root = node.trees[str(EncryptedLink.parse(link).cid)]
    assert isinstance(root, dict)
    group = root[b"0"]
    names = [name for name, data in group.items() if len(data) == 57]
    group[names[0]], group[names[1]] = group[names[1]], group[names[0]]
    node.put(root)
    with pytest.raises(errors.Corrupt):
        client.get(link, "back")
    root[b"index"], group[names[0]] = group[names[0]], root[b"index"]
    with pytest.raises(errors.Corrupt):
        list(client.ls(link))
    assert "back" not in os.listdir()


def hostile_index(node: FakeNode, rows: list[IndexRow]) -> str:
    """Store a directory with an index crafted by someone who has the key, and return the link that they would share."""
    key = os.urandom(32)
    cipher = directory_index.IndexCipher(key, segments.new_header(os.urandom(39)))
    plain = directory_index.header_line() + b"".join(map(directory_index.row_line, rows))
    out = memoryview(bytearray(SEGMENT_BYTES))
    ciphertext = bytes(cipher.encrypt(next(segments.segments(len(plain))), plain, out))
    file = Cipher(bytes(32), segments.new_header(bytes(39)))
    data = bytes(file.encrypt(next(segments.segments(2)), b"hi", out))
    cid = node.put({b"index": ciphertext, b"0": {b"0": data, b"1": data}})
    return str(EncryptedLink(EncryptedLink.parse(f"p2pfs:{cid}#k=" + "A" * 43).cid, (), "link", key))


@pytest.mark.parametrize(
    "rows",
    [
        [IndexRow("enter", ".."), IndexRow("file", "evil", 2, bytes(32)), IndexRow("leave")],
        [IndexRow("file", "../evil", 2, bytes(32))],
        [IndexRow("file", "/evil", 2, bytes(32))],
        [IndexRow("file", "", 2, bytes(32))],
        [
            IndexRow("symlink", "s", target=".."),
            IndexRow("enter", "s"),
            IndexRow("file", "evil", 2, bytes(32)),
            IndexRow("leave"),
        ],
        [IndexRow("file", "a", 2, bytes(32)), IndexRow("file", "a", 2, bytes(32))],
        [IndexRow("leave"), IndexRow("file", "evil", 2, bytes(32))],
        [IndexRow("file", "a", 3, bytes(32))],
        [IndexRow("file", f"f{number}", 2, bytes(32)) for number in range(3)],
        [IndexRow("file", "a", 2, bytes(31) + b"\1")],
    ],
)
def test_a_hostile_index_writes_nothing_elsewhere(
    node: FakeNode, client: Client, here: Path, rows: list[IndexRow]
) -> None:
    (here / "in").mkdir()
    with pytest.raises((errors.Malformed, errors.Refused, errors.Corrupt)):
        client.get(hostile_index(node, rows), "in/back")
    assert os.listdir(here) == ["in"] and "back" not in os.listdir(here / "in")


def test_a_node_that_sends_too_little_or_too_much(node: FakeNode, client: Client, here: Path) -> None:
    write_random(here / "f", 2 * CAPACITY)
    link = store_link(client, here / "f")
    for change in (lambda data: data[:-1], lambda data: data + b"\0", lambda data: b""):
        def read(conn: FakeConnection, line: wire.Line, change: Callable[[bytes], bytes] = change) -> None:
            ref, offset, length = line.args
            data = node.trees[str(ref)]
            assert isinstance(data, bytes)
            part = data[offset : offset + length]
            if length > 40:
                part = change(part)
            for start in range(0, len(part), wire.MAX_PART):
                conn.part(part[start : start + wire.MAX_PART])
            conn.ok({"cid": str(ref), "size": len(data), "sent": len(part)})

        node.hooks["READ"] = read
        with pytest.raises(errors.ProtocolError):
            client.get(link, "back")
    assert os.listdir() == ["f"]


def test_a_disk_that_fails_meanwhile_ends_a_get(
    client: Client, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_random(here / "f", 5 * CAPACITY)
    link = store_link(client, here / "f")

    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(get_file, "FLUSH_BYTES", CAPACITY)
    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(errors.P2pfsError, match="input/output error"):
        client.get(link, "back")
    assert "back" not in os.listdir()


# --- components --------------------------------------------------------------------------------------

@given(st.integers(0, 30), st.integers(1, 4))
def test_jobs_come_in_order(count: int, threads: int) -> None:
    def job(number: int) -> Callable[[memoryview], memoryview]:
        def work(out: memoryview) -> memoryview:
            out[:4] = number.to_bytes(4, "big")
            return out[:4]
        return work

    assert [int.from_bytes(done, "big") for done in map_ordered(map(job, range(count)), threads)] == list(range(count))


def test_abandoned_jobs_stop_their_threads() -> None:
    before = threading.active_count()

    def fail(out: memoryview) -> memoryview:
        raise errors.Corrupt("x")

    running = map_ordered([lambda out: out[:1], lambda out: out[:1], *[fail] * 20], 2)
    next(running)
    running.close()
    with pytest.raises(errors.Corrupt):
        list(map_ordered([fail] * 20, 2))
    assert threading.active_count() == before


@pytest.mark.trouble
def test_an_index_longer_than_a_segment_comes_back(tmp_path: Path) -> None:
    cipher = directory_index.IndexCipher(bytes(32), segments.new_header(bytes(39)))
    rows = [IndexRow("file", f"{number}-" + "x" * 200, number, bytes(32), number=number) for number in range(9000)]
    spool = io.BytesIO()
    writer = upload_encrypt.IndexWriter(cipher, spool)
    for row in rows:
        writer.add(row)
    writer.close()
    with FakeNode(tmp_path) as node, Client(node.address) as client:
        cid = EncryptedLink.parse(f"p2pfs:{node.put({b'index': spool.getvalue()})}#k=" + "A" * 43).cid
        assert len(spool.getvalue()) > 2 * SEGMENT_BYTES
        assert list(decrypt.read_index(client._calls, cid, bytes(32), client._deadline())) == rows


# --- the command line --------------------------------------------------------------------------------

@pytest.mark.trouble
def test_cat_writes_the_segments_before_a_bad_one_and_exits_5(node: FakeNode, run: Runner) -> None:
    data = write_random(run.folder / "f", FIRST_CAPACITY + 2 * CAPACITY)
    link = run.json("store", "--encrypt", "f")[0]["link"]
    tamper(node, link, lambda ciphertext: ciphertext[:-1] + bytes([ciphertext[-1] ^ 1]))
    done = run("cat", link)
    assert (done.returncode, done.stdout) == (5, data[: FIRST_CAPACITY + CAPACITY])
    assert run("get", link, "-o", "back").returncode == 5
    assert os.listdir(run.folder) == ["f"]


def test_links_on_the_command_line_and_on_standard_input(node: FakeNode, run: Runner) -> None:
    data = write_random(run.folder / "f", 100)
    line = run("store", "--encrypt", "f").stdout.decode()
    link, path = line.split()
    assert path == "f" and run("cat", link).stdout == data
    assert run("cat", "-", "--offset=5", "--length=7", input=line.encode()).returncode == 2
    assert run("cat", "-", "--offset=5", "--length=7", input=link.encode() + b"\n").stdout == data[5:12]
    failed = run("cat", link.replace("#", "/x#"))
    assert failed.returncode == 3
    assert link.partition("=")[2].encode() not in failed.stderr


@pytest.mark.trouble
def test_passphrases_come_from_a_file_or_the_environment(node: FakeNode, run: Runner) -> None:
    data = write_random(run.folder / "f", 100)
    (run.folder / "words").write_text(SECRET + "\n")
    (run.folder / "words").chmod(0o600)
    link = run.json("--passphrase-file=words", "store", "--passphrase", "f")[0]["link"]
    assert "#p=17." in link
    run.environment["P2PFS_PASSPHRASE"] = SECRET
    assert run("cat", link).stdout == data
    run.environment["P2PFS_PASSPHRASE"] = "wrong"
    assert run("cat", link).returncode == 5
    del run.environment["P2PFS_PASSPHRASE"]
    assert run("cat", link).returncode == 2
    (run.folder / "words").chmod(0o644)
    assert run("--passphrase-file=words", "cat", link).returncode == 9


@pytest.mark.trouble
def test_passphrase_file_implies_encrypt(run: Runner, key_file: Path) -> None:
    write_random(run.folder / "f", 100)
    (run.folder / "words").write_text(SECRET)
    (run.folder / "words").chmod(0o600)
    for flags in ((), ("--encrypt",), ("--passphrase",)):
        assert "#p=" in run.json("--passphrase-file=words", "store", *flags, "f")[0]["link"]
    assert run.json("--passphrase-file=words", "store", "--plain", "f")[0]["link"] is None
    for other in (("--convergent",), (f"--key-file={key_file}",)):
        assert run("--passphrase-file=words", "store", *other, "f").returncode == 2


@pytest.mark.trouble
@pytest.mark.parametrize("lost", ["p2pfs:", "p2p", "p2pfs"])
def test_link_without_scheme_is_never_sent_to_node(node: FakeNode, run: Runner, lost: str) -> None:
    write_random(run.folder / "f", 100)
    link = run.json("store", "--encrypt", "f")[0]["link"]
    key = link.partition("=")[2][:40].encode()
    node.requests.clear()
    for words in (
        ["get", link.removeprefix(lost)], ["rm", link.upper()[:6] + link[6:]], [link],
        ["get", link.removeprefix(lost)[:-2]], ["get", link.removeprefix(lost) + "."],
        ["forget", link], ["forget", "--revoke", link.removeprefix(lost)],
    ):
        done = run(*words)
        assert done.returncode == 2 and key not in done.stderr + done.stdout, words
    assert node.requests == []


def test_proc_file_is_not_encrypted_as_empty(node: FakeNode, client: Client) -> None:
    with pytest.raises(errors.Refused, match="'/proc/version': its size is not known, so give it through a pipe"):
        client.store("/proc/version", encrypt=True)
    with open("/proc/version", "rb") as file:
        link = store_link(client, file)
    assert b"".join(client.read(link)) == Path("/proc/version").read_bytes()


def test_always_in_client_ini_and_plain_on_the_command_line(run: Runner, no_settings: Path) -> None:
    write_random(run.folder / "f", 100)
    no_settings.parent.mkdir(parents=True)
    no_settings.write_text("[store]\nencrypt = always\n")
    run.environment["XDG_CONFIG_HOME"] = str(no_settings.parents[1])
    assert run.json("store", "f")[0]["link"].startswith("p2pfs:")
    assert run.json("store", "--plain", "f")[0]["link"] is None
