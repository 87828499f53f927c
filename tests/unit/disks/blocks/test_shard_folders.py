"""Tests that new shard directories share one sync of their parent."""

import pytest

from p2pfs.disks.blocks import blockfile


def test_sync_covers_directories_created_before_it(tmp_path, monkeypatch):
    shards = blockfile.ShardFolders(str(tmp_path))
    first, early, late = (str(tmp_path / name) for name in ("000", "001", "002"))
    synced = []

    def sync(path):
        synced.append(path)
        shards.ensure(late)

    monkeypatch.setattr(blockfile, "sync_folder", sync)
    shards.ensure(first)
    shards.ensure(early)
    for folder, count in ((first, 1), (early, 1), (late, 2), (late, 2)):
        shards.sync([folder])
        assert synced == count * [str(tmp_path)]


def test_failed_sync_covers_no_directory(tmp_path, monkeypatch):
    shards = blockfile.ShardFolders(str(tmp_path))
    made = [str(tmp_path / name) for name in ("000", "001")]

    def fail(path):
        raise OSError("broken")

    monkeypatch.setattr(blockfile, "sync_folder", fail)
    for folder in made:
        shards.ensure(folder)
    for folder in made:
        with pytest.raises(OSError, match="broken"):
            shards.sync([folder])
