"""An export that exits with 0 has the pins too, and none of the blocks that it needs is damaged."""

import io
import json
import random

import pytest

from devtools.harness.cluster import wait_until
from devtools.harness.mirror import Site
from p2pfs.catalog.pins import Pin
from p2pfs.client.backup.directory_layout import block_name
from p2pfs.cluster.hlc import stamp_of
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.storage import ledger_dump
from p2pfs.restore.ledger_merge import MAX_LOAD_ROWS
from p2pfs.restore.pin_rows import pin_row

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
    # A new ledger blocks the collection until the node has looked for conflicts.
    wait_until(lambda: not site.node.cli("gc", "--empty-trash", check=False).returncode, 10, "the collection")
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


def test_a_first_pin_of_a_new_cluster_rotates_no_export_out(site, tmp_path):
    for content in (b"monday", b"tuesday"):
        store(site, "nightly", content, "--keep=1")
        assert not export(site, "--keep=1").returncode
    with Site(tmp_path / "new", **SECRET) as new:
        new.backup = site.backup
        store(new, "nightly", b"")
        assert export(new, "--keep=1").returncode == 1
        new.node.cli("s3", "import", str(site.backup))
        assert not export(new, "--keep=1").returncode


def test_a_later_export_brings_the_later_version(site, tmp_path):
    with Site(tmp_path / "new", **SECRET) as new:
        contents = b"first", b"second", b"first"
        for content in contents:
            store(site, "notes", content)
            export(site)
        dumps = [*sorted(site.backup.glob("ledger-0*")), site.backup]
        for dump, content in zip(dumps, contents, strict=True):
            new.node.cli("s3", "import", str(dump))
            assert versions(new, "notes")[0] == content
        new.node.cli("s3", "import", str(dumps[1]))
        assert versions(new, "notes") == [b"first", b"second", b"first"]


def test_so_does_one_that_has_only_that_version(site, tmp_path):
    def import_day(day):
        """Import the one version that `store --keep=1` has left on a past day."""
        at_s = 1_700_000_000 + day * 86_400
        row = pin_row(Pin(cids[day], "notes", 1, None, 1, 1, at_s, stamp_of(at_s * 1000), "lost"))
        end = ledger_dump.DumpCheckpoint(0, ledger_dump.row_checksum(row) & ledger_dump.DIGEST_MASK)
        lines = ledger_dump.header_line(source="export"), ledger_dump.row_line(row), ledger_dump.checkpoint_line(end)
        (path := tmp_path / "ledger.jsonl").write_bytes(b"".join(lines))
        site.node.cli("s3", "import", str(path))

    cids = [CID.parse(store(site, "content", it)) for it in (b"0", b"1", b"2")]
    for day in (0, 2, 1):
        import_day(day)
    assert versions(site, "notes") == [b"2", b"1", b"0"]


def test_more_versions_than_a_request_holds_keep_their_order(site, tmp_path):
    for number in range(MAX_LOAD_ROWS + 5):
        site.client.store(io.BytesIO(b"%d" % number), name="notes")
    export(site)
    with Site(tmp_path / "new", **SECRET) as new:
        new.node.cli("s3", "import", str(site.backup))
        ours, theirs = ([it["cid"] for it in each.node.json("ls", "--versions", "notes")] for each in (new, site))
        assert ours == theirs
