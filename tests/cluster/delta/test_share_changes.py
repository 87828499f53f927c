"""Counts what gets and updates through a share link put on the wire."""

import os
import random
import shutil
import stat
from urllib.parse import urlsplit

import pytest

from devtools.harness.relay import Relay
from p2pfs import Client, errors
from p2pfs.client.share import http_reader
from tests.cluster import buckets
from tests.cluster.delta import versions
from tests.cluster.delta.versions import MIB, make_tree


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with buckets.serving(tmp_path_factory.mktemp("share"), gateway__listen="127.0.0.1:0") as cluster:
        yield cluster


class Shared:
    """A local path that is stored and shared, and the visitor's copy of it."""

    def __init__(self, client, path, **options):
        self.client, self.path, self.options, self.copy = client, path, options, path.with_name("copy")
        self.store()
        url = client.share(path.parent.name).url
        self.relay = Relay(urlsplit(url).netloc)
        self.url = url.replace(urlsplit(url).netloc, self.relay.address)

    def store(self):
        self.client.store(self.path, name=self.path.parent.name, **self.options)

    def update(self, **options):
        self.store()
        self.relay.reset()
        return Client("/no-node").get(self.url, self.copy, update=True, **options)


@pytest.fixture
def share(local, tmp_path):
    made = []

    def share(**options):
        made.append(shared := Shared(local, tmp_path / "source", **options))
        shared.relay.__enter__()
        return shared

    yield share
    for shared in made:
        shared.relay.__exit__()


def contents(root):
    return {
        it.relative_to(root): it.is_file() and it.read_bytes() for it in root.rglob("*") if not it.is_symlink()
    }


@pytest.mark.parametrize("preserve", [False, True])
def test_round_trips_follow_the_depth(share, tmp_path, preserve):
    source = make_tree(tmp_path / "source", random.Random(1), 30, 5)
    shared = share(preserve=preserve)
    shared.update()
    assert (contents(shared.copy), shared.relay.round_trips) == (contents(source), 4)


def test_new_text_in_a_changed_file_is_compressed(share, tmp_path):
    rng, source = random.Random(3), tmp_path / "source"
    source.write_bytes(old := rng.randbytes(2 * MIB))
    (shared := share()).update()
    source.write_bytes(new := old[:MIB] + b"x" + rng.randbytes(MIB).hex().encode() + b"y" * 3 * MIB + old[MIB:])
    shared.update()
    assert shared.copy.read_bytes() == new and 4 * shared.relay.bytes < 5 * MIB


def test_an_interrupted_get_fetches_the_rest(share, tmp_path, monkeypatch):
    monkeypatch.setattr(http_reader, "RETRY_PAUSES_S", (0.0,))
    monkeypatch.setattr(http_reader, "OUTAGE_S", 0)
    source = make_tree(tmp_path / "source", random.Random(2), 2, 50, 30_000)
    shared = share()
    shared.relay.cut_after_bytes = 2_000_000
    with pytest.raises(errors.Unreachable):
        shared.client.get(shared.url, shared.copy)
    shared.update()
    assert contents(shared.copy) == contents(source)
    assert shared.relay.bytes < 1_400_000


@pytest.mark.parametrize(("edit", "limit"), [
    (lambda data, rng: data, 3000), (versions.in_one_place, 1.05 * MIB), (versions.shifted, 1.1 * MIB),
    (versions.some_pages, 0.4 * MIB), (lambda data, rng: data[:-9], 30_000),
])
def test_a_file_costs_its_changes(share, tmp_path, edit, limit):
    (source := tmp_path / "source").write_bytes(old := (rng := random.Random(3)).randbytes(6 * MIB))
    shared = share()
    shared.copy.write_bytes(old)
    source.write_bytes(new := edit(old, rng))
    assert len(shared.update(dry_run=True).changes) == (new != old)
    assert shared.copy.read_bytes() == old
    result = shared.update()
    assert (shared.copy.read_bytes() == new, result.fetched_bytes + result.reused_bytes) == (True, len(new))
    assert shared.relay.bytes < limit


def test_a_large_folder_costs_its_changed_pages(share, tmp_path):
    source = make_tree(tmp_path / "source", random.Random(4), 1, 1200, 10)
    shared = share()
    shared.update()
    shutil.copy(source / "d0/file-00000.bin", shared.copy / "d0")
    assert (shared.update().same, shared.relay.round_trips) == (1200, 1)
    (source / "d0/added").write_bytes(b"new")
    assert (shared.update().new, contents(shared.copy)) == (1, contents(source))
    assert shared.relay.bytes < 25_000


def test_renames_are_copied_locally(share, tmp_path):
    source = make_tree(tmp_path / "source", rng := random.Random(5), 2, 5, 50_000)
    (source / "big").write_bytes(rng.randbytes(2 * MIB))
    shared = share()
    shared.update()
    (source / "d0").rename(source / "moved")
    (source / "big").rename(source / "d1/big")
    (shared.copy / "d0/file-00000.bin").write_bytes(bytes(50_000))
    assert shared.update(delete=True, force=True).fetched_bytes == 50_000
    assert contents(shared.copy) == contents(source)


def test_only_force_deletes(share, tmp_path):
    source = make_tree(tmp_path / "source", random.Random(6), 1, 2)
    shared = share()
    shared.update()
    (source / "d0/file-00000.bin").unlink()
    assert [it.kind for it in shared.update(delete=True).left_out] == ["unknown"]
    changes = shared.update(delete=True, force=True, dry_run=True).changes
    assert [(it.change, it.path) for it in changes] == [("removed", "d0/file-00000.bin")]
    assert shared.update(delete=True, force=True).deleted == 1
    shutil.rmtree(source / "d0")
    with pytest.raises(errors.Refused, match="is empty"):
        shared.update(delete=True, force=True)


def test_new_entries_stay_private(share, tmp_path):
    source = make_tree(tmp_path / "source", random.Random(7), 2, 1)
    (shared := share()).update()
    for name, size, mode in (("small", 1, 0o600), ("large", MIB + 1, 0o600), ("open", 2, 0o644)):
        (source / name).write_bytes(bytes(size))
        (source / name).chmod(mode)
    (source / "d0").chmod(0o700)
    shutil.rmtree(shared.copy / "d0")
    shared.update()
    modes = [os.stat(shared.copy / it).st_mode & stat.S_IROTH for it in ("small", "large", "d0", "open")]
    assert modes == [0, 0, 0, stat.S_IROTH]


def test_a_private_folder_replaces_a_symbolic_link(share, tmp_path):
    source = make_tree(tmp_path / "source", random.Random(10), 1, 1)
    (shared := share()).update()
    (source / "d0").chmod(0o700)
    (shared.copy / "d0").symlink_to((shared.copy / "d0").rename(tmp_path / "elsewhere"))
    shared.update()
    assert stat.S_IMODE(os.lstat(shared.copy / "d0").st_mode) == 0o700


@pytest.mark.parametrize("preserve", [False, True])
def test_random_edits_on_both_sides(share, tmp_path, settled, preserve):
    source = make_tree(tmp_path / "source", rng := random.Random(8 + preserve), 3, 3)
    (shared := share(preserve=preserve)).update()
    for _ in range(8):
        for root in (source, source, source, shared.copy):
            versions.edit(root, rng)
        for link in [it for root in (source, shared.copy) for it in root.rglob("*") if it.is_symlink()]:
            link.unlink()
        shared.update(delete=True, force=True)
        assert contents(shared.copy) == contents(source)


@pytest.mark.parametrize("size", [100, 2 * MIB])
def test_a_date_does_not_reach_the_other_names_of_a_file(share, tmp_path, size):
    file = next(make_tree(tmp_path / "source", random.Random(3), 1, 1, size).glob("*/*"))
    os.utime(file, (1, 1000))
    shared = share(preserve=True)
    shared.update()
    os.link(copy := next(shared.copy.glob("*/*")), "snapshot")
    os.utime(file, (1, 2000))
    shared.update()
    assert (os.stat("snapshot").st_mtime, copy.stat().st_mtime, copy.read_bytes()) == (1000, 2000, file.read_bytes())
