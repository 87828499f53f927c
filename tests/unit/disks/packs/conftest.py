import pytest

from p2pfs.disks.packs import pack_folder, pack_format
from tests.unit.disks.packs.packed_disk import PackedDisk


@pytest.fixture
def disk(tmp_path, monkeypatch):
    for module in (pack_folder, pack_format):
        monkeypatch.setattr(module, "WINDOW_BYTES", 8192)
    return PackedDisk(tmp_path)
