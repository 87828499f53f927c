"""An export that exits with 0 has the pins too, and none of the blocks that it needs is damaged."""

import json
import random

import pytest

from devtools.harness.mirror import Site
from p2pfs.client.backup.directory_layout import block_name
from p2pfs.core.ipld.cid import CID

pytestmark = pytest.mark.trouble
SECRET = {"cluster__secret": "1" * 64}
LARGE = random.Random(1).randbytes((3 << 20) + 7)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path / "old", **SECRET) as site:
        site.backup = tmp_path / "backup"
        yield site


def store(site, name, content, *flags):
    (path := site.cluster.folder / "file").write_bytes(content)
    return site.node.json("store", f"--name={name}", *flags, str(path))[-1]["cid"]


def versions(site, name):
    rows = site.node.json("ls", "--versions", name)
    return [b"".join(site.client.read(it["cid"])) for it in rows if not it.get("removed")]


def export(site, *flags):
    return site.node.cli("s3", "export", *flags, str(site.backup), check=False)


def damage(site, cid):
    (path,) = site.backup.glob(f"blocks/*/{block_name(CID.parse(cid))}")
    path.write_bytes(bytes(path.stat().st_size))
    return path


@pytest.mark.parametrize("options", [{}, {"size": 3, "cluster__parity": "2+1"}])
def test_pins_come_back_with_their_versions_and_notes(site, tmp_path, options):
    for content in (b"first", LARGE, b"last"):
        store(site, "notes", content)
    (tree := tmp_path / "tree").mkdir()
    (tree / "key").write_text("secret")
    (tree / "key").chmod(0o600)
    site.node.cli("store", str(tree))
    store(site, "gone", b"gone")
    site.node.cli("rm", "gone")
    assert "4 pins" in export(site).stdout
    with Site(tmp_path / "new", **SECRET, **options) as new:
        store(new, "notes", b"written here")
        for outcome in ("restored", "unchanged"):
            assert new.node.json("s3", "import", str(site.backup))[-1][outcome] >= 4
            assert versions(new, "notes") == [b"written here", b"last", LARGE, b"first"]
        new.node.cli("get", "tree", str(tmp_path / "copy"))
        assert (tmp_path / "copy/key").read_text() == "secret" and not (tmp_path / "copy/key").stat().st_mode & 0o77
        rows = new.node.json("ls")
        assert {it["name"] for it in rows} == {"notes", "tree"} and all(it["replicas"] > 1 for it in rows)


def test_a_pruned_version_does_not_become_the_current_one(site):
    store(site, "notes", b"old")
    export(site)
    store(site, "notes", b"new", "--keep=1")
    site.node.cli("s3", "import", str(site.backup))
    assert versions(site, "notes") == [b"new", b"old"]


def test_versions_keep_their_order_if_only_the_older_content_is_there(site, tmp_path):
    store(site, "notes", b"old")
    store(site, "notes", b"new")
    export(site)
    with Site(tmp_path / "new", **SECRET) as new:
        store(new, "other", b"old")
        new.node.cli("s3", "import", str(site.backup))
        assert versions(new, "notes") == [b"new", b"old"]


def test_a_damaged_block_is_replaced_or_reported(site):
    cid = store(site, "notes", b"content")
    export(site)
    path = damage(site, cid)
    assert not export(site, "--trust-sizes").returncode and path.read_bytes() != b"content"
    done = export(site)
    assert not done.returncode and "1 damaged block" in done.stderr and path.read_bytes() == b"content"

    damage(site, cid)
    site.node.stop()
    for pack in site.node.data_dir.glob("packs/*.pack"):
        pack.unlink()
    site.node.start()
    done = export(site, "--keep=1")
    assert done.returncode == 1 and done.stdout.startswith("missing  notes")
    assert list(site.backup.glob("ledger-0*"))


def test_verify_covers_the_earlier_exports(site):
    cid = store(site, "notes", b"old")
    export(site)
    store(site, "notes", b"new", "--keep=1")
    site.node.cli("gc", "--empty-trash")
    damage(site, cid)
    assert not export(site).returncode
    done = export(site, "--verify")
    assert done.returncode == 1 and "ledger-000001.jsonl lacks the content of 1" in done.stderr


def test_a_cluster_that_has_lost_its_pins_rotates_no_export_out(site, tmp_path):
    store(site, "notes", b"content")
    export(site)
    with Site(tmp_path / "new", **SECRET) as new:
        new.backup = site.backup
        assert export(new, "--keep=1").returncode == 1
    assert any(json.loads(it)[0] == "pin" for it in (site.backup / "ledger.jsonl").read_text().splitlines()[1:-1])
