"""A name and a key open what a client has encrypted, and nothing gives ciphertext in place of the content."""

import io
import os
import subprocess
from pathlib import Path

import fsspec
import pytest

from devtools.demo import is_same_tree
from devtools.harness import forkserver
from devtools.harness.cluster import CLI
from p2pfs import Client, errors
from p2pfs.cli.commands import ls
from p2pfs.client.mount import roots
from p2pfs.client.mount.block_cache import Blocks, Remote
from p2pfs.client.mount.tree_nodes import Unreadable
from p2pfs.client.upload import encrypt
from p2pfs.formats.crypt import keys
from p2pfs.pins.gateway_verbs import REPIN, RepinRequest
from p2pfs.pins.verbs import LIST, READ, RESOLVE, STAT, ByRef, ReadRange
from tests.cluster.http.files_client import files, unpacked  # noqa: F401
from tests.cluster.http.http_client import http_request
from tests.cluster.http.share_fixtures import archived

SECRET = b"the treasure is below the third palm tree"
PASSPHRASE = "five words that nobody guesses"
KINDS = "key-file", "passphrase", "convergent"


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(keys, "SCRYPT_LOG_N", keys.MIN_SCRYPT_LOG_N)
    monkeypatch.chdir(tmp_path)
    Path("home/docs").mkdir(parents=True)
    Path("home/docs/diary").write_bytes(SECRET)
    Path("home/index").write_bytes(b"named like a part of the ciphertext")


@pytest.fixture
def node(files):  # noqa: F811
    return files.node


@pytest.fixture
def client(node, key_file):
    with Client(node.control, key_file=key_file, passphrase=PASSPHRASE) as client:
        yield client


@pytest.fixture
def top():
    return f"top-{os.urandom(4).hex()}"


@pytest.fixture
def pins(client, top):
    """A folder of names with an encrypted file, an encrypted directory and a plain file."""
    client.store([b"plain"], name=f"{top}/plain")
    return [
        client.store("home/docs/diary", name=f"{top}/file", encrypt="key-file"),
        client.store("home", name=f"{top}/tree", encrypt="key-file"),
    ]


def always_encrypt(key, key_file):
    Path("config/p2pfs").mkdir(parents=True)
    Path("config/p2pfs/client.ini").write_text(f"[store]\nencrypt = always\nkey = {key}\nkey_file = {key_file}\n")


def store_like_cron(node, *options):
    with open(os.devnull, "r+b") as null, open("errors", "wb") as stderr:
        return forkserver.popen(
            CLI.name, f"--node={node.control}", "--quiet", "store", "--preserve", "--keep=30", *options,
            env=os.environ, cwd=Path.cwd(), stdin=null, stdout=null, stderr=stderr,
        ).wait(60)


def content(client, ref, *bounds):
    return b"".join(client.read(ref, *bounds))


@pytest.mark.parametrize("kind", KINDS)
def test_a_nightly_backup_is_restored_by_its_name(node, key_file, top, kind, monkeypatch):
    always_encrypt(kind, key_file)
    monkeypatch.setenv("P2PFS_PASSPHRASE", PASSPHRASE)
    assert store_like_cron(node, f"--name={top}", "home") == 0
    node.cli("get", top, os.path.abspath("back"))
    assert is_same_tree(Path("home"), Path("back"))


@pytest.mark.parametrize("kind", KINDS)
def test_every_ref_of_a_file_gives_its_plaintext(client, top, kind):
    stored = client.store("home/docs/diary", name=top, encrypt=kind)
    for number, ref in enumerate((top, f"p2pfs://{top}", f"{top}@2099-01-01T00:00Z", stored.cid, stored.link)):
        assert content(client, ref) == client.get(ref, f"copy-{number}").read_bytes() == SECRET
        assert content(client, ref, 4, 8) == SECRET[4:12]
        with client.open(ref) as file:
            assert file.read() == SECRET
        assert not list(client.diff(ref, "./home/docs/diary"))
    assert client.get(top) == Path(top)
    assert SECRET not in content(client, f"ipfs://{stored.cid}")


@pytest.mark.parametrize("kind", KINDS)
def test_paths_lead_into_a_directory(client, top, kind):
    cid = client.store("home", name=f"{top}/home", encrypt=kind).cid
    for root in (f"{top}/home", f"{top}/home@2099-01-01T00:00Z", cid):
        assert [entry.name for entry in client.ls(root, recursive=True)] == ["docs", "docs/diary", "index"]
        assert content(client, f"{root}/docs/diary") == SECRET
        assert content(client, f"{root}/index") == Path("home/index").read_bytes()
        assert client.stat(f"{root}/docs/diary").size == len(SECRET)
        assert client.exists(f"{root}/docs") and not client.exists(f"{root}/0")
        with pytest.raises(errors.NotFound):
            content(client, f"{root}/0/0")
    Path("home/docs/diary").write_bytes(b"lost")
    assert client.get(f"{top}/home", "home", update=True).changed == 1
    assert Path("home/docs/diary").read_bytes() == SECRET


def test_an_older_or_removed_version_opens_by_its_cid(client, top):
    old = client.store([SECRET], name=top, encrypt="key-file")
    client.store([b"new"], name=top, encrypt="key-file", keep=1)
    assert [row.encrypted for row in client.history(top)] == [True, True]
    assert content(client, old.cid) == SECRET
    with pytest.raises(errors.Unsupported):
        client.diff(old.cid, top)
    tree = client.store("home", name=top, encrypt="key-file").cid
    assert content(client, f"{str(tree)[:4]}\u2026{str(tree)[-6:]}/docs/diary") == SECRET
    client.remove(top)
    assert content(client, f"{tree}/docs/diary") == SECRET


@pytest.mark.parametrize("source", ["home", "home/docs/diary"])
def test_a_car_keeps_what_the_key_needs(client, top, source):
    client.store(source, name=top, encrypt="key-file")
    client.export_car(top, "backup.car")
    client.remove(top)
    client.import_car("backup.car", name=f"{top}-again")
    assert content(client, f"{top}-again" + ("/docs/diary" if source == "home" else "")) == SECRET


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("source", ["home", "home/docs/diary"])
def test_without_the_right_key_nothing_is_written(node, client, top, key_file, kind, source):
    client.store(source, name=top, encrypt=kind)
    with Client(node.control) as keyless, pytest.raises(errors.UsageError, match="requires a"):
        keyless.get(top, "back")
    key_file.write_bytes(bytes(32))
    with Client(node.control, key_file=key_file, passphrase="wrong") as other, pytest.raises(errors.Corrupt):
        other.get(top, "back")
    assert not os.path.lexists("back")


@pytest.mark.parametrize("kind", ["link", "key-file"])
@pytest.mark.parametrize("source", ["home", "home/docs/diary"])
def test_what_only_its_link_opens_is_refused_by_name(node, client, top, kind, source, monkeypatch):
    # Release 0.10.0 wrote random headers also with a key file.
    monkeypatch.setattr(encrypt.StreamKey, "new_header", lambda _: encrypt.new_header())
    stored = client.store(source, name=top, encrypt=kind)
    for ref in (top, str(stored.cid)):
        done = node.cli("get", ref, os.path.abspath("back"), check=False)
        assert done.returncode == errors.Encrypted.exit_code and "only its link" in done.stderr
    assert not os.path.lexists("back")
    assert client.stat(top).encryption == "link"
    client.get(stored.link, "back")


def test_a_link_that_would_be_thrown_away_stops_the_store(node, client, top, key_file):
    assert store_like_cron(node, "--encrypt", f"--name={top}", "home") == errors.UsageError.exit_code
    always_encrypt("link", key_file)
    assert store_like_cron(node, f"--name={top}", "home") == errors.UsageError.exit_code
    assert "key = key-file" in Path("errors").read_text()
    with pytest.raises(errors.UsageError, match="link"), client.open(top, "wb") as file:
        file.write(SECRET)
    with pytest.raises(errors.UsageError, match="link"):
        client.store("home", name=top)
    assert not client.exists(top)
    assert store_like_cron(node, "--dry-run", f"--name={top}", "home") == 0
    assert node.json("store", f"--name={top}", os.path.abspath("home"))[0]["link"]
    assert client.store("home", name=top, encrypt=True).link


def test_ls_and_stat_say_what_is_encrypted_without_a_key(node, client, pins, top):
    expected = {"file": True, "plain": False, "tree": True}
    for arguments in ([f"{top}/"], [f"{top}/*"], ["--recursive", f"{top}/"], ["--recursive", f"{top}/*"]):
        rows = node.json("ls", *arguments)
        assert {row["name"].removeprefix(f"{top}/"): row["encrypted"] for row in rows} == expected
    lines = list(ls.table(client.folder(top), 100))
    assert ["(encrypted)" in line for line in lines] == list(expected.values())
    assert " dir " in lines[-1]
    file, tree = node.json("stat", f"{top}/file", f"{top}/tree")
    assert (file["encryption"], file["size"], file["sha256"]) == ("key-file", len(SECRET), None)
    assert (tree["encryption"], tree["type"], tree["entries"]) == ("key-file", "directory", None)
    assert "encrypted; its key file opens it" in node.cli("stat", f"{top}/tree").stdout


def test_a_node_refuses_the_name_to_clients_that_do_not_ask(client, pins, top):
    requests = [
        (READ, ReadRange(f"{top}/file", 0, None)), (READ, ReadRange(f"{top}/tree/index", 0, None)),
        (RESOLVE, ByRef(f"{top}/tree")), (STAT, ByRef(f"{top}/tree")), (LIST, ByRef(f"{top}/tree")),
    ]
    for verb, request in requests:
        with pytest.raises(errors.Encrypted):
            client._call(verb, request)


def test_a_folder_of_names_is_decrypted_or_reported(node, client, pins, top):
    for update in (False, True):
        assert client.get_folder(top, "all", update=update).left_out == []
        assert Path("all/file").read_bytes() == Path("all/tree/docs/diary").read_bytes() == SECRET
    with Client(node.control) as keyless:
        assert len(keyless.get_folder(top, "some").left_out) == 2
    assert os.listdir("some") == ["plain"]


def test_fsspec_neither_reads_nor_appends(node, client, pins, top):
    fs = fsspec.filesystem("p2pfs", address=str(node.control))
    assert {path: info.get("encrypted", False) for path, info in fs.find(top, detail=True).items()} == {
        f"{top}/file": True, f"{top}/plain": False, f"{top}/tree": True,
    }
    actions = fs.cat_file, fs.open, lambda path: fs.copy(path, f"{top}/copy")
    for path in (f"{top}/file", f"{top}/tree/index", f"{top}/tree/docs/diary", str(pins[0].cid)):
        for action in actions:
            with pytest.raises(errors.Encrypted):
                action(path)
    for path in (f"{top}/file", f"{top}/tree/index"):
        with pytest.raises(errors.Refused, match="encrypted"), fs.open(path, "ab") as file:
            file.write(b"plain")
    with pytest.raises(errors.Encrypted):
        fs.get(top, "all", recursive=True)
    assert len(list(client.versions(f"{top}/file"))) == 1
    fs.rm(top, recursive=True)
    assert not fs.exists(top)


def test_cp_and_share_refuse(client, pins, top):
    client.create_bucket(top.replace("top", "bucket"))
    for name in (f"{top}/file", f"{top}/tree", f"{top}/tree/index", str(pins[0].cid), f"{top}/"):
        with pytest.raises(errors.Encrypted):
            client.copy(name, f"s3://{top.replace('top', 'bucket')}/")
        if name != f"{top}/":
            with pytest.raises(errors.Encrypted):
                client.share(name)


def test_a_share_link_leaves_it_out(client, pins, top):
    folder, file = client.share(f"{top}/").url, client.share(f"{top}/plain").url
    assert archived(folder).keys() == {"plain", "NOT-INCLUDED.txt"}
    for path in ("file", "tree/", "tree/index"):
        assert http_request(f"{folder.rstrip('/')}/{path}").status == 404
    client.store([SECRET], name=f"{top}/plain", encrypt="key-file")
    assert http_request(file).status == 404


def test_a_mount_shows_no_ciphertext(client, pins, top):
    root = roots.find_root(Blocks(Remote(client._calls, 10), 2**25), None)
    folder, versions = root.lookup(b"pins").lookup(top.encode()), root.lookup(b"versions").lookup(b"pins")
    (_, version), = versions.lookup(top.encode()).lookup(b"file").entries()
    for shown in (folder.lookup(b"file"), folder.lookup(b"tree"), version, root.lookup(b"cid").lookup(
        str(pins[0].cid).encode()
    )):
        assert isinstance(shown, Unreadable) and "encrypted" in shown.reason


def test_a_mount_of_the_name_shows_the_plaintext(node, pins, top, key_file):
    os.mkdir("mounted")
    command = [CLI, f"--node={node.control}", f"--key-file={key_file}", "mount", f"{top}/tree", "mounted"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert b"mounted at" in process.stdout.readline()
            assert Path("mounted/docs/diary").read_bytes() == SECRET
        finally:
            process.terminate()


def test_http_and_the_console_give_no_ciphertext(files, client, pins, top):  # noqa: F811
    unnamed = client.store(io.BytesIO(SECRET), encrypt="key-file").cid
    assert {row["name"]: row["encrypted"] for row in files.rows(f"{top}/")} == {
        "file": True, "plain": False, "tree": True,
    }
    responses = [
        *(files.request("GET", f"files/{ref}") for ref in (f"{top}/file", f"{top}/tree/index", pins[0].cid)),
        *(files.request("GET", f"ls/{ref}") for ref in (f"{top}/tree", pins[1].cid)),
        *(files.get("content", path) for path in (f"{top}/file", f"{top}/tree", f"ipfs://{unnamed}")),
    ]
    assert [b"ENCRYPTED" in response.body and response.status >= 400 for response in responses] == [True] * 8
    assert files.get("content", f"{top}/tree/index").status == 404
    assert unpacked(files.get("archive", f"{top}/")).keys() == {f"{top}/plain", "NOT-INCLUDED.txt"}
    assert files.json("GET", f"stat/{top}/tree")["encryption"] == "client"
    origin = client.share(f"{top}/plain").url.partition("/share/")[0]
    for name in ("file", "tree/", "tree/index"):
        assert b"encrypted" in http_request(f"{origin}/pins/{top}/{name}").body
    assert http_request(f"{origin}/ipfs/{unnamed}").body == content(client, f"ipfs://{unnamed}")


def test_the_console_adds_nothing_to_an_encrypted_directory(client, pins, top):
    change = "added", client.store([b"plain"]).cid
    with pytest.raises(errors.Encrypted):
        client._call(REPIN, RepinRequest(f"{top}/tree", "admin", changes=[change]))
    client.rename(f"{top}/tree", f"{top}/renamed")
    assert content(client, f"{top}/renamed/docs/diary") == SECRET


def test_a_convergent_file_that_is_stored_again_is_confirmed(client, top):
    first, second = (client.store("home/docs/diary", name=top, encrypt="convergent") for _ in range(2))
    assert (second.version, second.is_unchanged) == (first.version, True)


@pytest.mark.parametrize("kind", ["key-file", "convergent"])
@pytest.mark.parametrize("make_empty", [Path.touch, Path.mkdir])
def test_empty_ciphertext_pushes_out_no_backup(client, top, kind, make_empty):
    good = client.store("home", name=top, encrypt=kind)
    make_empty(Path("empty"))
    empty = client.store("empty", name=top, encrypt=kind, keep=1)
    assert [version.cid for version in client.versions(top)] == [empty.cid, good.cid]
    assert Path(client.get(top, "copy")).exists()


def test_nothing_is_added_to_an_encrypted_pin(client, pins, top):
    for name, options in ((f"{top}/file", {"append": True}), (f"{top}/tree/new", {})):
        with pytest.raises(errors.Refused, match="encrypted"):
            client.store([b"plain"], name=name, **options)
    client.store("home", name=f"{top}/open")
    with pytest.raises(errors.Refused, match="encrypted"):
        client.store("home/index", name=f"{top}/open/secret", encrypt="key-file")
    assert len(list(client.pins(pattern=f"{top}/*"))) == 4
