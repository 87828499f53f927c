"""Tests that `store` and `get` harm no local file: those of nodes, those that were left out, and their rights."""

import os
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.cluster import Node
from devtools.harness.mirror import NAME, Site
from p2pfs import Client, errors
from p2pfs.client.upload import send_tree
from tests.cluster.files.local_files import client as client
from tests.cluster.files.local_files import files, inside, make, make_unreadable, mode, store, without_notes
from tests.cluster.files.local_files import node as node

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
both_kinds = pytest.mark.parametrize("encrypt", [False, True], ids=["plain", "encrypted"])
ACL = "system.posix_acl_access"


# --- nodes -------------------------------------------------------------------------------------------


def test_a_home_is_stored_and_updated_around_its_running_node(client: Client, node: Node) -> None:
    home = make(node.data_dir.parent, "letter")
    result = node.cli("store", "--name=home", str(home))
    assert "a p2pfs node keeps its data there" in result.stderr
    assert node.data_dir.name not in [it.name for it in client.ls("home")]
    later = client.store(make("later", "file"))
    (home / "letter").write_text("changed")
    updated = client.get("home", home, update=True, delete=True)
    assert (home / "letter").read_text() != "changed"
    assert updated.left_out
    assert files(client.get(later.cid, "again")) == {"file"}


def test_a_version_that_holds_a_node_is_not_written_over_one(client: Client) -> None:
    names = "data/catalog.sqlite", "data/packs/1", "disk/disk.json", "disk/packs/1", "secret", "keys/k", "mine"
    ref = store(client, make("old", *names, text="old"))
    make("home", *names, "data/format", "disk/disk.copy", "disk/packs/2.pack", text="new")
    make("home", "node.ini", text="# p2pfs node configuration: every option")
    before = files("home")
    result = client.get(ref, "home", update=True, delete=True)
    assert files("home") == before
    assert [it for it in names if Path("home", it).read_text() == "old"] == ["mine"]
    assert [it.kind for it in result.left_out] == ["node"] * 3
    assert files(client.get(store(client, "home"), "copy")) == {"mine"}
    for path in ("home/data", "home/disk/packs", "home/keys"):
        with pytest.raises(errors.Refused, match="p2pfs node"):
            client.get(ref, path, update=True)
    for path in ("home/secret", "home/data/catalog.sqlite"):
        with pytest.raises(errors.Refused, match="p2pfs node"):
            client.get(f"{ref}/mine", path, force=True)
    for path in ("home/data", "home/secret", "home/keys", "home/disk/packs", "home/data/catalog.sqlite"):
        with pytest.raises(errors.Refused, match="p2pfs node"):
            client.store(path)
    assert files(client.get(store(client, make("home/disk/own", "file")), "own")) == {"file"}


def test_a_configuration_may_have_any_name(client: Client) -> None:
    make(make("home", "secret", "keys/k", "mine"), "first", text="# p2pfs node configuration: every option")
    assert files(client.get(store(client, "home"), "copy")) == {"mine"}


@pytest.mark.parametrize("link", ["share/p2pfs", "share"])
def test_the_link_by_which_a_node_finds_its_data_stays(client: Client, link: str) -> None:
    ref = store(client, make("old", "share/p2pfs/catalog.sqlite", "mine"))
    moved = make("moved", "share/p2pfs/format", "share/p2pfs/catalog.sqlite").absolute()
    Path("home", link).parent.mkdir(parents=True)
    Path("home", link).symlink_to(moved / link)
    for version in (ref, store(client, make("other", "mine"))):
        assert [it.kind for it in client.get(version, "home", update=True, delete=True).left_out] == ["node"]
        assert Path("home", link).is_symlink()


def test_looking_for_a_node_loads_no_slow_modules(client: Client, node: Node) -> None:
    client.store(make(".", "file") / "file")
    code = (
        "import sys; before = set(sys.modules); from p2pfs.cli import main\n"
        f"assert not main(['--node={node.control}', 'get', '--force', 'file'])\n"
        "print(sorted({'p2pfs.local.tree_walk', 'mmh3', 'fractions'} & (set(sys.modules) - before)))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()[-1] == "[]"


# --- deleting ----------------------------------------------------------------------------------------


@both_kinds
def test_delete_keeps_what_the_store_left_out(client: Client, monkeypatch: pytest.MonkeyPatch, encrypt: bool) -> None:
    kept = ".env", ".git/HEAD", "sub/a.log", "sub/unreadable", os.fsdecode(b"latin\xe9")
    tree = make("tree", "a", "sub/b", *kept)
    make(tree, ".p2pfsignore", text=".env\n.git/\n")
    os.mkfifo(tree / "fifo")
    make_unreadable(monkeypatch, b"unreadable")
    ref = store(client, tree, exclude="*.log", encrypt=encrypt)
    (tree / ".p2pfsignore").unlink()
    make(tree, "new/.env", "sub/later.log")
    expected = files(tree) | {".p2pfsignore"}
    make(tree, "extra", "new/extra", "sub/extra")
    planned = client.get(ref, tree, update=True, delete=True, dry_run=True)
    assert [it.path for it in planned.changes or () if it.change == "removed"] == ["extra", "new/extra", "sub/extra"]
    assert client.get(inside(ref, "sub"), tree / "sub", update=True, delete=True).deleted == 1
    assert client.get(ref, tree, update=True, delete=True).deleted == 2
    assert files(tree) == expected


def test_an_update_removes_only_its_own_part_files(client: Client) -> None:
    ref = store(client, make("tree", "a"))
    make("tree", ".notes.p2pfs-update", f".b.{ref[-16:]}.p2pfs-update", ".c.link.p2pfs-update")
    client.get(ref, "tree", update=True)
    assert files("tree") == {"a", ".notes.p2pfs-update"}


def test_a_folder_in_the_place_of_a_file_keeps_what_is_excluded(client: Client) -> None:
    ref = store(client, make("tree", "a"), exclude=".env")
    make("copy", "a/.env", "a/extra")
    with pytest.raises(errors.Refused, match="not empty"):
        client.get(ref, "copy", update=True, delete=True)
    assert files("copy") == {"a/.env"}


def test_without_notes_nothing_is_deleted_or_opened(client: Client, node: Node) -> None:
    tree = make("tree", "a", "secret", ".env")
    make(tree, ".p2pfsignore", text=".env")
    ref = without_notes(client, store(client, tree, exclude="secret"))
    result = node.cli("get", "--update", "--delete", ref, str(tree.absolute()), check=False)
    assert (result.returncode, "--force deletes it" in result.stderr) == (10, True)
    assert files(tree) == {"a", "secret", ".env", ".p2pfsignore"}
    node.cli("get", "--update", "--delete", "--force", ref, str(tree.absolute()))
    assert files(tree) == {"a", ".env", ".p2pfsignore"}
    assert (mode(client.get(ref, "copy")), mode("copy/a")) == (0o700, 0o600)
    node.cli("get", "--use-umask", ref, str(Path("open").absolute()))
    assert (mode("open"), mode("open/a")) == (0o755, 0o644)


def test_a_bucket_deletes_nothing_unasked(client: Client) -> None:
    tree = make("tree", "a", "secret")
    (tree / "link").symlink_to("a")
    client.create_bucket("folder")
    client.store_objects(tree, "s3://folder/", exclude="secret", strict=False)
    assert client.get_objects("s3://folder/", tree, update=True, delete=True).deleted == 0
    assert client.get_objects("s3://folder/", tree, update=True, delete=True, force=True).deleted == 1
    assert files(tree) == {"a", "link"}


@pytest.mark.trouble
def test_notes_survive_rename_restore_and_a_mirror(client: Client, tmp_path: Path) -> None:
    tree = make("tree", "a", ".env")
    with Site(tmp_path / "source") as source, Site(tmp_path / "mirror") as mirror:
        source.client.store(tree, name="first", exclude=".env")
        source.client.rename("first", "second")
        source.client.remove("second")
        source.client.restore("second")
        mirror.node.cli("mirror", "add", f"--credentials={source.grant()}", NAME, source.address)
        mirror.sync()
        source.node.kill()
        mirror.node.cli("mirror", "promote", "--skip-sync", "--force", NAME)
        assert mirror.client.get("second", make(tree, "extra"), update=True, delete=True).deleted == 1
    assert files(tree) == {"a", ".env"}


def test_delete_keeps_a_file_that_the_node_could_not_read(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    tree = make(make("tree", "a"), "sub/large", text="x" * 200_000)
    original = send_tree.open_file
    monkeypatch.setattr(  # the node gets the descriptor of a large file
        send_tree, "open_file", lambda path: os.open(path, os.O_WRONLY) if b"large" in path else original(path)
    )
    stored = client.store(tree, strict=False)
    assert [it.kind for it in stored.left_out] == ["unread"]
    assert client.get(stored.cid, make(tree, "sub/extra"), update=True, delete=True).deleted == 1
    assert files(tree) == {"a", "sub/large"}


# --- rights ------------------------------------------------------------------------------------------


@both_kinds
def test_private_files_come_back_private(client: Client, encrypt: bool) -> None:
    tree = make("tree", "public/page", "key", "closed/diary")
    (tree / "key").chmod(0o600)
    (tree / "closed").chmod(0o750)
    ref = store(client, tree, encrypt=encrypt)
    os.mkdir("there")
    client.get(ref, "there", update=True)
    for copy in (client.get(ref, "copy"), Path("there")):
        assert [mode(copy / it) for it in ("key", "closed", "closed/diary", "public/page")] == [
            0o600, 0o700, 0o600, 0o644
        ]
    assert (mode("copy"), mode("there"), mode(client.get(inside(ref, "public"), "public"))) == (0o700, 0o755, 0o755)
    assert mode(client.get(inside(ref, "closed/diary"), "diary")) == 0o600
    assert mode(client.get(store(client, tree / "key", encrypt=encrypt), "key")) == 0o600
    assert mode(client.get(store(client, tree / "public/page", encrypt=encrypt), "page")) == 0o644
    with open(tree / "key", "rb") as file:
        stored = client.store(file, encrypt=encrypt)
    assert mode(client.get(stored.link or stored.cid, "opened")) == 0o600
    client.export_car(ref, "tree.car")
    assert mode("tree.car") == 0o600


def test_rights_do_not_change_the_cid(client: Client) -> None:
    tree = make("tree", "key")
    before = store(client, tree)
    (tree / "key").chmod(0o600)
    assert store(client, tree, exclude="absent") == before


@both_kinds
def test_folders_keep_their_special_bits_and_a_dry_run_lists_their_modes(client: Client, encrypt: bool) -> None:
    tree = make("tree", "drop/a", "team/a", "plain/a")
    (tree / "drop").chmod(0o1777)
    ref = store(client, tree, preserve=True, encrypt=encrypt)
    assert mode(client.get(ref, "copy") / "drop") == 0o1777
    (tree / "team").chmod(0o2755)
    (tree / "plain").chmod(0o700)
    planned = client.get(ref, tree, update=True, dry_run=True).changes
    assert planned == [("attributes", "plain", "directory")]
    client.get(ref, tree, update=True)
    assert [mode(tree / it) for it in ("drop", "team", "plain")] == [0o1777, 0o2755, 0o755]


def acl(user: int) -> bytes:
    """Return an ACL by which only the owner and that user may read."""
    entries = (0x01, 6, -1), (0x02, 4, user), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *it) for it in entries)


@needs_root
@pytest.mark.parametrize("is_update", [True, False])
def test_a_replaced_file_keeps_its_access(client: Client, is_update: bool) -> None:
    ref, copy = store(client, make("tree", "shared", "plain")), make("copy", "shared", "plain")
    os.chown(copy / "shared", 1234, 4321)
    os.setxattr(copy / "shared", ACL, acl(77))
    os.setxattr(copy / "shared", "user.tag", b"red")
    (copy / "plain").chmod(0o2750)
    os.setxattr(copy, "system.posix_acl_default", acl(88))
    for name in () if is_update else ("shared", "plain"):
        client.get(f"{ref}/{name}", copy / name, force=True)
    assert client.get(ref, copy, update=True).changed == 2 * is_update
    st = os.stat(copy / "shared")
    assert (st.st_uid, st.st_gid, os.getxattr(copy / "shared", ACL)) == (1234, 4321, acl(77))
    assert os.getxattr(copy / "shared", "user.tag") == b"red"
    assert (mode(copy / "plain"), ACL in os.listxattr(copy / "plain")) == (0o2750, False)


def test_a_mode_does_not_reach_a_hard_link_outside(client: Client) -> None:
    ref = store(client, make("tree", "a"), preserve=True)
    os.chmod("tree/a", 0o600)
    os.link("tree/a", "outside")
    client.get(ref, "tree", update=True)
    assert (mode("tree/a"), mode("outside")) == (0o644, 0o600)


# --- versions ----------------------------------------------------------------------------------------


@both_kinds
def test_partial_versions_do_not_push_out_complete_ones(
    client: Client, monkeypatch: pytest.MonkeyPatch, encrypt: bool
) -> None:
    name = f"kept-{encrypt}"

    def add(text: str) -> str:
        tree = make("tree", "a", "b", text=text)
        return str(client.store(tree, name=name, keep=2, strict=False, encrypt=encrypt).cid)

    def versions() -> list[str]:
        return [str(it.cid) for it in client.versions(name)][::-1]

    complete = [add(text) for text in "123"]
    with monkeypatch.context() as patch:
        make_unreadable(patch, b"b")
        partial = [add(text) for text in "456"]
    assert versions() == complete[1:] + partial[1:]
    client.remove(name, keep_last=1)
    assert versions() == [complete[2], partial[2]]
    assert [add(text) for text in "78"] == versions()


def test_a_partial_version_removes_no_complete_one_for_one_without_notes(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    complete = store(client, make("tree", "a", "b"), name="upgraded")
    make_unreadable(monkeypatch, b"b")
    client.export_car(store(client, "tree"), "old.car")
    client.import_car("old.car", name="upgraded")
    store(client, make("tree", "c"), name="upgraded", keep=1)
    assert complete in [str(it.cid) for it in client.versions("upgraded")]


@pytest.mark.parametrize("age", ["30", "2m"])
def test_an_ambiguous_age_deletes_nothing(client: Client, node: Node, age: str) -> None:
    path = str(make("tree", "a").absolute())
    for words in (("store", f"--expires={age}", path), ("rm", f"--older-than={age}", "*")):
        result = node.cli(*words, check=False)
        assert (result.returncode, "ambiguous" in result.stderr) == (2, True)


# --- busy folders and odd dates ----------------------------------------------------------------------


def test_an_update_goes_on_while_others_change_the_folder(client: Client) -> None:
    ref = store(client, make("tree", *(f"{folder}/{number}" for folder in "abc" for number in range(3))))
    make("copy", "a/0", "b/0", "c/0", "gone/x")

    def interfere(_: object) -> None:
        if os.path.exists("copy/gone"):
            shutil.rmtree("copy/gone")
            make("copy", "a/2", text="theirs")

    with pytest.raises(errors.Refused, match=r"a/2.*created meanwhile"):
        client.get(ref, "copy", update=True, delete=True, progress=interfere)
    assert files("copy") == files("tree")
    assert (Path("copy/a/2").read_text(), Path("copy/c/0").read_text()) == ("theirs", Path("tree/c/0").read_text())


@both_kinds
def test_odd_dates_come_back_and_settle(client: Client, encrypt: bool) -> None:
    dates = {"zero": 0, "1938": -(10**18) + 1, "2038": 2**31 * 10**9, "2400": 13_569_465_600 * 10**9 + 5}
    tree = make("tree", *dates)
    for name, ns in dates.items():
        os.utime(tree / name, ns=(0, ns))
    ref = store(client, tree, preserve=True, encrypt=encrypt)
    copy = client.get(ref, "copy")
    assert [os.stat(copy / it).st_mtime_ns for it in dates] == [os.stat(tree / it).st_mtime_ns for it in dates]
    assert client.get(ref, copy, update=True, dry_run=True).changes == []
