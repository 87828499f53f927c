"""Tests `store`, `get` and `get --update` on exFAT and NTFS, and with disks mounted inside the tree."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.demo import is_same_tree
from p2pfs import Client, errors
from p2pfs.client.answers import Updated
from tests.cluster.files.local_files import client as client
from tests.cluster.files.local_files import files, make, store
from tests.cluster.files.local_files import node as node

pytestmark = [
    pytest.mark.trouble,
    pytest.mark.skipif(not os.access("/dev/loop-control", os.W_OK), reason="needs root and loop devices"),
]
PROGRAMS = {"exfat": (["mkfs.exfat"], ["mount.exfat-fuse"]), "ntfs": (["mkfs.ntfs", "-Q"], ["ntfs-3g"])}


def run(*words: str | Path) -> str:
    return subprocess.run(words, check=True, capture_output=True, text=True, timeout=60).stdout.strip()


@contextlib.contextmanager
def mounted(kind: str, path: Path) -> Iterator[Path]:
    mkfs, mount = PROGRAMS[kind]
    if not (shutil.which(mkfs[0]) and shutil.which(mount[0])):
        pytest.skip(f"needs {mkfs[0]} and {mount[0]}")
    with open(f"{kind}.img", "wb") as image:
        image.truncate(32 << 20)
    path.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        device = run("losetup", "--find", "--show", image.name)
        stack.callback(run, "losetup", "--detach", device)
        run(*mkfs, device)
        run(*mount, device, path)
        stack.callback(run, "umount", "--lazy", path)
        yield path


@pytest.mark.parametrize("preserve", [False, True])
@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_directory_is_fetched_updated_and_stored(client: Client, kind: str, preserve: bool) -> None:
    tree = make("tree", "readme", "Photos/a.jpg", "gone")
    (tree / "Photos").chmod(0o1777)
    with mounted(kind, Path("disk")) as disk:
        copy = client.get(store(client, tree, preserve=preserve), disk / "copy")
        assert os.listdir(disk) == ["copy"]
        assert is_same_tree(tree, copy)
        (tree / "readme").rename(tree / "README")
        (tree / "Photos").rename(tree / "photos")
        (tree / "gone").unlink()
        ref = store(client, make(tree, "photos/b.jpg"), preserve=preserve)
        client.get(ref, copy, update=True, delete=True)
        assert files(copy) == {"README", "photos/a.jpg", "photos/b.jpg"}
        assert client.get(ref, copy, update=True, delete=True)[:8] == Updated(str(copy), 0, 0, 3, 0, 0)[:8]
        assert store(client, copy) == store(client, tree)


def test_what_exfat_cannot_hold_is_named_and_the_rest_arrives(client: Client) -> None:
    tree = make("tree", "Makefile", "makefile", "a:b", "what?/x", "z")
    (tree / "link").symlink_to("z")
    ref = store(client, tree)
    with mounted("exfat", Path("disk")) as disk:
        for update in (False, True):
            with pytest.raises(errors.Refused) as raised:
                client.get(ref, disk / "copy", update=update)
            assert all(it in str(raised.value) for it in ("a:b", "what?", "no symbolic links", "ignores case"))
            assert files(disk / "copy") == {"Makefile", "z"}
            assert (disk / "copy/Makefile").read_text() == (tree / "Makefile").read_text()


def test_a_change_that_exfat_does_not_date_is_found(client: Client) -> None:
    ref = store(client, make("tree", "a", text="old"), preserve=True)
    with mounted("exfat", Path("disk")) as disk:
        file = client.get(ref, disk / "copy") / "a"
        os.utime(file, (10**9, 10**9))
        ref = store(client, "tree")
        client.get(ref, file.parent, update=True)
        file.write_text("new")
        os.utime(file, (10**9, 10**9))
        assert client.get(ref, file.parent, update=True).changed == 1


def test_delete_keeps_the_files_of_a_mounted_disk(client: Client) -> None:
    tree = make("tree", "a")
    (tree / "disk").mkdir()
    client.store(tree, name="while unmounted")
    with mounted("ntfs", tree / "disk") as disk:
        make(disk, "film")
        client.store(tree, name="one file system", one_file_system=True)
        for name in ("while unmounted", "one file system"):
            assert client.get(name, make(tree, "extra"), update=True, delete=True).deleted == 1
            assert files(tree) == {"a", "disk/film"}
