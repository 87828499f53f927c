"""The caches of unchanged files never stand in for other content, whatever is mounted where."""

import contextlib
import itertools
import mmap
import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import wait_until
from p2pfs.client import user_cache
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.local.compute_cid import identify

IMAGE_BYTES = 320 * 2**20
"""XFS needs 300 MiB. The images are sparse."""
TOKEN_BYTES = 32
TICK_NS = 10**7
"""The longest tick of the kernel's clock for file times."""


def run(*command):
    subprocess.run(command, check=True, capture_output=True, timeout=60)


class Mounts:
    """Mounts small file systems, and unmounts them in the end."""

    def __init__(self, folder):
        self._images = (folder / f"image-{number}" for number in itertools.count())
        self.points = []

    def format(self, kind):
        image = next(self._images)
        image.touch()
        os.truncate(image, IMAGE_BYTES)
        run(f"mkfs.{kind}", "-q", image)
        return image

    def mount(self, point, *arguments):
        Path(point).mkdir(parents=True, exist_ok=True)
        run("mount", *arguments, point)
        self.points.append(Path(point).absolute())
        return Path(point)

    def new(self, kind, point):
        if kind == "tmpfs":
            return self.mount(point, "-t", "tmpfs", "none")
        if kind == "overlay":
            layers = self.new("tmpfs", next(self._images))
            for name in ("lower", "upper", "work"):
                (layers / name).mkdir()
            options = f"lowerdir={layers}/lower,upperdir={layers}/upper,workdir={layers}/work"
            return self.mount(point, "-t", "overlay", "-o", options, "none")
        return self.mount(point, "-o", "loop", self.format(kind))

    def unmount(self, point):
        run("umount", point)
        self.points.remove(Path(point).absolute())


@pytest.fixture
def mounts(tmp_path, monkeypatch):
    if os.geteuid() != 0 or not all(map(shutil.which, ("mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"))):
        pytest.skip("takes root, loop devices, e2fsprogs, xfsprogs and btrfs-progs")
    monkeypatch.setattr(user_cache, "MIN_AGE_NS", 0)
    mounts = Mounts(tmp_path)
    yield mounts
    for point in reversed(mounts.points):
        run("umount", "--lazy", point)
    for image in tmp_path.glob("image-*"):
        image.rmdir() if image.is_dir() else image.unlink()


def pass_a_tick():
    end_ns = time.time_ns() + 2 * TICK_NS
    while time.time_ns() < end_ns:
        pass


def times(path):
    info = path.stat()
    return info.st_mtime_ns, info.st_ctime_ns


def write_twins(paths, rng):
    """Give files different content of one length, within one tick of the clock."""
    def write():
        for path in paths:
            path.touch()
        # A file whose times were just read gets a finer time at its next write, so each is written twice.
        for path in 2 * paths:
            with path.open("r+b") as file:
                file.write(tokens[path])
        return len(set(map(times, paths))) == 1

    tokens = {path: rng.randbytes(TOKEN_BYTES) for path in paths}
    # Such a finer time in any process moves the clock of all files on, so this needs a quiet moment.
    wait_until(lambda: any(write() for _ in range(20)), 120, "the files have the same times")


def mapped(path):
    with path.open("r+b") as file:
        return mmap.mmap(file.fileno(), 0, trackfd=False)


def assert_stored_as_it_is(client, tree):
    pass_a_tick()
    stored = client.store(tree)
    assert stored.cid == identify(tree, profile()).cid
    return stored


def two_subvolumes(mounts):
    mounts.new("btrfs", "disk")
    Path("disk/tree").mkdir()
    folders = [Path("disk/tree/a"), Path("disk/tree/b")]
    for folder in folders:
        run("btrfs", "subvolume", "create", folder)
    return folders


@pytest.mark.parametrize("place", ["local", "remote"])
@pytest.mark.parametrize("kind", ["subvolume", "tmpfs", "ext4", "xfs"])
def test_files_with_equal_inodes_and_times_keep_their_own_content(request, mounts, place, kind):
    client = request.getfixturevalue(place)
    folders = two_subvolumes(mounts) if kind == "subvolume" else [mounts.new(kind, f"tree/{name}") for name in "ab"]
    keys = [folder / "key" for folder in folders]
    write_twins(keys, random.Random(request.node.name))
    assert keys[0].stat().st_ino == keys[1].stat().st_ino
    assert_stored_as_it_is(client, folders[0].parent)
    again = assert_stored_as_it_is(client, folders[0].parent)
    if kind != "tmpfs":
        assert again.sent_bytes == 0, "the cache still works"


@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs"])
def test_disks_that_take_turns_at_one_path_are_told_apart(local, mounts, kind):
    images = [mounts.format(kind), mounts.format(kind)]
    folders = [mounts.mount(name, "-o", "loop", image) for name, image in zip("ab", images, strict=True)]
    for folder in folders:
        (folder / "tree").mkdir()
    write_twins([folder / "tree/key" for folder in folders], random.Random(kind))
    for folder in folders:
        mounts.unmount(folder)

    mounts.mount("disk", "-o", "loop", images[0])
    first = assert_stored_as_it_is(local, "disk/tree")
    assert not list(local.diff(first.cid, "./disk/tree"))
    mounts.unmount("disk")

    mounts.mount("disk", "-o", "loop", images[1])
    assert [change.path for change in local.diff(first.cid, "./disk/tree")] == ["key"]
    assert_stored_as_it_is(local, "disk/tree")


@pytest.mark.parametrize("kind", ["tmpfs", "overlay", "ext4", "xfs", "btrfs"])
@pytest.mark.parametrize("command", ["store", "update"])
def test_a_write_through_a_memory_map_is_noticed(local, mounts, kind, command):
    tree = mounts.new(kind, "disk") / "tree"
    tree.mkdir()
    (tree / "file").write_bytes(b"0")
    Path("original").mkdir()
    Path("original/file").write_bytes(b"1")
    original = local.store("original").cid
    with mapped(tree / "file") as memory:
        memory[:] = b"1"  # only the first write to a page sets the times
        pass_a_tick()
        local.store(tree) if command == "store" else local.get(original, tree, update=True)
        memory[:] = b"2"
    if command == "store":
        assert_stored_as_it_is(local, tree)
    else:
        local.get(original, tree, update=True)
        assert (tree / "file").read_bytes() == b"1"


@pytest.mark.parametrize(("seed", "place"), [(1, "local"), (2, "remote")])
def test_changing_trees_are_stored_as_with_rehash(request, mounts, seed, place, monkeypatch):
    client, rng = request.getfixturevalue(place), random.Random(seed)
    subvolumes = two_subvolumes(mounts)
    tree = subvolumes[0].parent
    kinds = "tmpfs", "ext4", "xfs", "overlay"
    pairs = [subvolumes, *([mounts.new(kind, tree / f"{kind}-{number}") for number in (1, 2)] for kind in kinds)]
    maps = []

    def change(pair):
        name = f"file-{rng.randrange(6)}"
        twins = [folder / name for folder in pair]
        file = rng.choice(twins)
        action = rng.choice(["twins", "rewrite", "map", "remove", "swap"]) if file.exists() else "twins"
        if action == "twins":
            write_twins(twins, rng)
        elif action == "rewrite":
            before = file.stat()
            file.write_bytes(rng.randbytes(TOKEN_BYTES))
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        elif action == "map":
            maps.append(open_maps.enter_context(mapped(file)))
        elif action == "remove":
            for twin in twins:
                twin.unlink()
        else:
            for old, new in ((subvolumes[0], tree / "c"), (subvolumes[1], subvolumes[0]), (tree / "c", subvolumes[1])):
                old.rename(new)

    with contextlib.ExitStack() as open_maps:
        for _ in range(12):
            for pair in rng.choices(pairs, k=12):
                change(pair)
            for memory in maps:
                memory[:] = rng.randbytes(TOKEN_BYTES)
            pass_a_tick()
            cached = [client.store(tree).cid for _ in range(2)]
            with monkeypatch.context() as patch:  # or --rehash would refresh the cache under test
                patch.setenv("XDG_CACHE_HOME", os.path.abspath("other-cache"))
                assert cached == 2 * [client.store(tree, rehash=True).cid]
