"""Tests that an untrusted directory cannot escape or damage the local directory that it updates."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.client.download import atomic_replace, tree_updater
from p2pfs.client.download.attributes import NOTHING
from p2pfs.client.download.hash_cache import HashCache, tag_of
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash

TAG = tag_of(CID(RAW, multihash(SHA2_256, b"1")))


@pytest.fixture
def updater(here: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TreeUpdater]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(here / "cache"))
    (here / "copy").mkdir()
    (here / "copy" / "a").write_bytes(b"1")
    with TreeUpdater("copy", HashCache("copy"), delete=False, dry_run=False) as updater:
        yield updater


@pytest.mark.parametrize("name", [b"..", b".", b"", b"a/b", b"nul\0"])
def test_no_name_leads_out(updater: TreeUpdater, name: bytes) -> None:
    for come in (updater.claim, updater.enter, lambda name: updater.symlink(name, b"x")):
        with pytest.raises(errors.Refused, match="cannot create an entry in"):
            come(name)


def test_a_name_comes_once(updater: TreeUpdater) -> None:
    updater.known.add(os.stat("copy/a"), TAG)
    updater.known._rows = updater.known._still
    assert not list(updater.unknown([(TAG, b"a", 0)]))
    for name in (b"a", b"b"):
        if name == b"b":
            updater.claim(name)
        assert list(updater.unknown([(TAG, name, 0)]))
        with pytest.raises(errors.Refused, match="appears twice"):
            updater.claim(name)


def test_two_names_that_are_one_to_the_file_system(updater: TreeUpdater, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_updater, "exists", lambda name, folder: name.lower() == b"a")
    with pytest.raises(errors.Refused, match="ignores case"):
        updater.claim(b"A")


def test_a_folder_that_became_a_link_meanwhile_is_not_followed(updater: TreeUpdater, here: Path) -> None:
    updater.enter(b"sub")
    place = updater.claim(b"f")
    assert place is not None
    (here / "outside").mkdir()
    (here / "copy" / "sub").rmdir()
    (here / "copy" / "sub").symlink_to(here / "outside")
    with pytest.raises(errors.P2pfsError):
        updater.open_part(place, "key", NOTHING)
    assert os.listdir("outside") == []


def test_what_lies_in_the_place_of_a_part_is_not_written_to(updater: TreeUpdater, here: Path) -> None:
    place = updater.claim(b"a")
    assert place is not None
    (here / "other").write_bytes(b"has two names")
    os.link("other", Path("copy") / os.fsdecode(atomic_replace.part_name(b"a", "key")))
    fd = updater.open_part(place, "key", NOTHING)
    assert fd is not None
    os.write(fd, b"2")
    updater.put_in_place(place, "key", fd, NOTHING)
    os.close(fd)
    assert (here / "copy" / "a").read_bytes() == b"2"
    assert (here / "other").read_bytes() == b"has two names"
