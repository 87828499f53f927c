import pytest

from p2pfs.disks.packs import pack_format
from tests.unit.disks.packs.packed_disk import PackedDisk


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr(pack_format, "WINDOW_BYTES", 8192)
    return PackedDisk(tmp_path)
