"""Tests that an untrusted directory cannot escape or damage the local directory that it updates."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.client.download import atomic_replace, tree_updater
from p2pfs.client.download.file_attributes import NO_ATTRS
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import HashCache, content_tag
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.local.origin import Origin

TAG = content_tag(CID(RAW, multihash(SHA2_256, b"1")))


@pytest.fixture
def updater(here: Path, monkeypatch: pytest.MonkeyPatch, trusted_times: None) -> Iterator[TreeUpdater]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(here / "cache"))
    (here / "copy").mkdir()
    (here / "copy" / "a").write_bytes(b"1")
    with TreeUpdater("copy", HashCache("copy"), Origin(), GetOptions(), may_record=True) as updater:
        yield updater


@pytest.mark.parametrize("name", [b"..", b".", b"", b"a/b", b"nul\0"])
def test_unsafe_names_are_rejected(updater: TreeUpdater, name: bytes) -> None:
    for create in (updater.claim, updater.enter, lambda name: updater.symlink(name, b"x")):
        with pytest.raises(errors.Refused, match="cannot create an entry in"):
            create(name)


def test_duplicate_name_is_rejected(updater: TreeUpdater) -> None:
    updater.hash_cache.add(os.stat("copy/a"), TAG)
    updater.hash_cache._rows = updater.hash_cache._next_rows
    assert not list(updater.filter_stale([(TAG, b"a", 0)]))
    for name in (b"a", b"b"):
        if name == b"b":
            updater.claim(name)
        assert list(updater.filter_stale([(TAG, name, 0)]))
        with pytest.raises(errors.Refused, match="appears twice"):
            updater.claim(name)


def test_case_collision_is_rejected(updater: TreeUpdater, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_updater, "exists", lambda name, folder: name.lower() == b"a")
    updater.claim(b"a")
    assert updater.claim(b"A") is None
    assert "ignores case" in updater.problems[0]


def test_a_folder_that_became_a_link_meanwhile_is_not_followed(updater: TreeUpdater, here: Path) -> None:
    updater.enter(b"sub")
    target = updater.claim(b"f")
    assert target is not None
    (here / "outside").mkdir()
    (here / "copy" / "sub").rmdir()
    (here / "copy" / "sub").symlink_to(here / "outside")
    with pytest.raises(errors.P2pfsError):
        updater.open_part(target, "key", NO_ATTRS)
    assert os.listdir("outside") == []


def test_hard_linked_part_file_is_not_written(updater: TreeUpdater, here: Path) -> None:
    target = updater.claim(b"a")
    assert target is not None
    (here / "other").write_bytes(b"has two names")
    os.link("other", Path("copy") / os.fsdecode(atomic_replace.part_name(b"a", "key")))
    fd = updater.open_part(target, "key", NO_ATTRS)
    assert fd is not None
    os.write(fd, b"2")
    updater.commit_part(target, "key", fd, NO_ATTRS)
    os.close(fd)
    assert (here / "copy" / "a").read_bytes() == b"2"
    assert (here / "other").read_bytes() == b"has two names"


def test_read_only_part_file_is_replaced(updater: TreeUpdater) -> None:
    target, user = updater.claim(b"new"), os.geteuid()
    assert target is not None
    (Path("copy") / os.fsdecode(atomic_replace.part_name(b"new", "key"))).touch(0o444)
    os.chmod("copy", 0o777)
    os.seteuid(user or 54321)  # root may write to any file
    try:
        fd = updater.open_part(target, "key", NO_ATTRS)
    finally:
        os.seteuid(user)
    assert fd is not None, updater.problems
    os.close(fd)
