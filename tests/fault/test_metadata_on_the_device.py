"""The checks of the metadata read the device, and not the page cache, which still has the good bytes."""

import contextlib

import pytest

from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import SlowDisk
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.metadata_copy.disk_copy import FOLDER, MetadataCopy, read_entry

pytestmark = pytest.mark.trouble


@pytest.fixture
def drive(tmp_path):
    with contextlib.closing(SlowDisk(tmp_path / "disk", 2**30, 0.0, 1e12)) as drive:
        try:
            yield drive.start()
        except NoDisk as error:
            pytest.skip(str(error))


def test_a_scrub_finds_a_damaged_file_of_master_keys(drive, tmp_path):
    path = drive.path / "master-keys"
    (node,) = cluster = Cluster(tmp_path, 1, s3__master_key_file=str(path))
    with cluster:
        node.cli("s3", "kms", "new", "own")
        drive.overwrite_sector(path, 0)
        node.cli("scrub", "--wait")
        assert f"{path} is damaged" in node.log()
        assert path.read_bytes() == path.with_suffix(".copy").read_bytes()


def test_a_damaged_copy_on_a_disk_is_replaced(drive, tmp_path):
    prepare_data_dir(data_dir := tmp_path / "data")
    (data_dir / "identity.pem").write_bytes(b"key" * 1000)
    (copy := MetadataCopy(str(drive.path), str(data_dir), "me")).update(1, verify=True)
    drive.overwrite_sector(damaged := drive.path / FOLDER / copy.manifest.files["identity.pem"].file, 0)
    copy.update(2, verify=True)
    assert not damaged.exists()
    assert b"".join(read_entry(str(drive.path), copy.manifest.files["identity.pem"])) == b"key" * 1000


@pytest.mark.parametrize(("name", "said"), [
    ("ledger.sqlite", "the ledger was rebuilt"), ("catalog.sqlite", "the catalog was rebuilt"),
    ("catalog.jsonl", "catalog.jsonl is damaged"),
])
def test_a_scrub_finds_damaged_metadata(drive, tmp_path, name, said):
    (node,) = cluster = Cluster(tmp_path, 1, node__data_dir=str(drive.path / "p2pfs"))
    node.options["node.control"] = str(node.control)
    with cluster:
        node.cli("s3", "mb", "bucket")
        for number in range(20):
            (tmp_path / f"file{number}").write_text(f"content {number}")
        node.cli("store", *map(str, tmp_path.glob("file*")))
        node.stop()  # which moves all pages from SQLite's log to its file
        node.start()
        path = drive.path / "p2pfs" / name
        wanted = b"bucket" if name.startswith("ledger") else b"file"
        data = path.read_bytes()
        for offset in range(4096, len(data), 4096):
            if wanted in data[offset : offset + 4096]:
                drive.overwrite_sector(path, offset)
        node.cli("scrub", "--wait", check=False)
        wait_until(lambda: said in node.log(), 30, "the damage is noticed")
