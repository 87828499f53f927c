"""`s3 export`, `s3 import` and docs/recover.py, on real nodes."""

import contextlib
import json
import random
import shutil
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import ROOT, Node, wait_until
from devtools.harness.s3 import ACCESS, SECRET
from p2pfs import Client, errors
from p2pfs.client.backup.directory_layout import BackupFolder, block_name
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.rows import Row, RowKey, value_of
from p2pfs.ledger.storage import ledger_dump
from tests.cluster.buckets import boto, change, contents, read, rows, serving

MIB = 1024 * 1024
OLD_SECRET = "1" * 64
BIG = random.Random(1).randbytes(5 * MIB + 17)
BUCKETS = ("plain", "versioned", "locked")

pytestmark = pytest.mark.trouble


class BackupSource(NamedTuple):
    node: Node
    s3: Any
    backup: Path
    """An export of BUCKETS, which no test changes."""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BackupSource]:
    folder = tmp_path_factory.mktemp("source")
    with serving(folder, cluster__secret=OLD_SECRET) as (node,):
        s3 = boto(node)
        for name in BUCKETS:
            s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=name == "locked")
        s3.put_bucket_tagging(Bucket="plain", Tagging={"TagSet": [{"Key": "team", "Value": "a"}]})
        s3.put_object(Bucket="plain", Key="ü/small", Body=b"small", Metadata={"a": "b"}, Tagging="x=y",
                      ContentType="a/b", StorageClass="STANDARD_IA")
        s3.put_object(Bucket="plain", Key="empty", Body=b"")
        name = {"Bucket": "plain", "Key": "big"}
        name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
        parts = [
            {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=body)["ETag"]}
            for number, body in enumerate((BIG, b"tail"), 1)
        ]
        s3.complete_multipart_upload(**name, MultipartUpload={"Parts": parts})
        s3.create_multipart_upload(Bucket="plain", Key="incomplete")
        s3.put_object(Bucket="versioned", Key="k", Body=b"null version")
        s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
        for key, body in (("k", b"second"), ("k", b"third"), ("deleted", b"hidden")):
            s3.put_object(Bucket="versioned", Key=key, Body=body)
        s3.delete_object(Bucket="versioned", Key="deleted")
        s3.put_object(Bucket="locked", Key="k", Body=b"evidence", ObjectLockMode="COMPLIANCE",
                      ObjectLockRetainUntilDate=datetime.now(UTC) + timedelta(days=1))
        node.cli("s3", "export", str(folder / "backup"))
        yield BackupSource(node, s3, folder / "backup")


@pytest.fixture
def client(source: BackupSource) -> Iterator[Client]:
    with Client(source.node.control) as connected:
        yield connected


def block_file(backup: Path, node: Node, bucket: str, key: str) -> Path:
    (row,) = (row for row in rows(node, "object", bucket) if row.row_key.key == key)
    name = block_name(CID.parse(value_of(row)["cid"]))
    return backup / "blocks" / name[:3] / name


def test_a_new_cluster_gets_everything_back(source: BackupSource, tmp_path: Path) -> None:
    assert {stat.S_IMODE(path.stat().st_mode) for path in source.backup.rglob("*")} == {0o600, 0o700}
    assert SECRET.encode() not in (source.backup / "ledger.jsonl").read_bytes()
    with serving(tmp_path, 2, False, cluster__secret=OLD_SECRET, cluster__write_quorum="2") as (a, b):
        key, done = b.json("s3", "import", str(source.backup))
        assert (key["name"], key["outcome"], done["restored"]) == (ACCESS, "restored", 13)
        for name in BUCKETS:
            assert contents(boto(a), name) == contents(source.s3, name)
        assert [row.value for row in rows(a, "bucket")] == [row.value for row in rows(source.node, "bucket")][:3]
        assert boto(a).head_object(Bucket="plain", Key="ü/small")["StorageClass"] == "STANDARD_IA"
        assert not rows(a, "upload", "plain")
        for node in (a, b):
            held = {it.name for it in block_copies(node.data_dir)}
            assert held == {path.name for path in source.backup.glob("blocks/*/*")}
        assert a.cli("s3", "import", str(source.backup)).stdout == "13 unchanged\n"


@pytest.mark.slow
def test_import_reports_failed_rows_and_retries_them(source: BackupSource, tmp_path: Path) -> None:
    damaged = shutil.copytree(source.backup, tmp_path / "damaged")
    block_file(damaged, source.node, "plain", "ü/small").write_bytes(b"smell")
    next(path for path in damaged.glob("blocks/*/*") if path.stat().st_size == MIB).unlink()
    secrets = tmp_path / "secrets"
    secrets.touch(0o600)
    secrets.write_text("2" * 64)
    with serving(tmp_path, 1, False, cluster__secret="", cluster__secret_file=str(secrets)) as (node,):
        done = node.cli("--json", "s3", "import", str(damaged), check=False)
        named = {row["name"]: row["outcome"] for row in map(json.loads, done.stdout.splitlines()[:-1])}
        assert named == {ACCESS: "skipped", "s3://plain/big": "missing", "s3://plain/ü/small": "missing"}
        assert done.returncode == 1 and "another cluster secret" in done.stdout
        assert [row.row_key.key for row in rows(node, "object", "plain")] == ["empty"]
        for lines in (["2" * 64, OLD_SECRET], ["2" * 64]):
            node.stop()
            secrets.write_text("\n".join(lines))
            node.start()
            if OLD_SECRET in lines:
                assert node.json("s3", "import", str(source.backup))[-1]["restored"] == 3
        assert read(boto(node), "plain", "big") == BIG + b"tail", "the key works without the old secret"


def test_exports_are_incremental_and_keep_earlier_ones(source: BackupSource, client: Client, tmp_path: Path) -> None:
    s3, backup = source.s3, shutil.copytree(source.backup, tmp_path / "backup")
    s3.create_bucket(Bucket="zz-nightly")
    client.export_buckets(backup)
    s3.put_object(Bucket="zz-nightly", Key="k", Body=b"monday")
    assert client.export_buckets(backup).new_bytes == len(b"monday")
    monday = block_file(backup, source.node, "zz-nightly", "k")
    s3.put_object(Bucket="zz-nightly", Key="k", Body=b"tuesday")
    assert client.export_buckets(backup, keep=2).removed_exports == 2 and monday.exists()
    assert client.export_buckets(backup, keep=2).removed_bytes == len(b"monday") and not monday.exists()

    tuesday = block_file(backup, source.node, "zz-nightly", "k")
    for damage, trust_sizes in ((b"tues", True), (b"tuesdaY", False)):
        tuesday.write_bytes(damage)
        assert client.export_buckets(backup, trust_sizes=trust_sizes).new_blocks == 1
        assert tuesday.read_bytes() == b"tuesday"


def test_interrupted_export_keeps_previous_export(source: BackupSource, client: Client, tmp_path: Path) -> None:
    backup = shutil.copytree(source.backup, tmp_path / "backup")
    source.s3.create_bucket(Bucket="zz-interrupted")
    source.s3.put_object(Bucket="zz-interrupted", Key="k", Body=b"interrupted")
    program = (
        "import os, sys, p2pfs\n"
        "p2pfs.Client(sys.argv[1]).export_buckets(sys.argv[2], progress=lambda _: os._exit(9))"
    )
    killed = subprocess.run([sys.executable, "-c", program, source.node.control, backup], cwd=ROOT, check=False)
    assert killed.returncode == 9
    assert (backup / "ledger.jsonl").read_bytes() == (source.backup / "ledger.jsonl").read_bytes()
    assert client.import_buckets(backup).unchanged == 13
    assert not client.export_buckets(backup).missing
    assert sorted(path.name for path in backup.iterdir()) == ["blocks", "ledger-000001.jsonl", "ledger.jsonl", "lock"]


def test_lost_content_is_reported_and_expires_no_export(source: BackupSource, client: Client, tmp_path: Path) -> None:
    backup = shutil.copytree(source.backup, tmp_path / "backup")
    row_key = RowKey("object", "plain", "lost")
    cid = "bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq"
    change(source.node, (row_key, {"at": 1, "id": 1, "cid": cid, "size": 3, "is_null": True}))
    try:
        done = source.node.cli("s3", "export", "--keep=1", str(backup), check=False)
    finally:
        change(source.node, (row_key, None))
    assert done.returncode == 1 and done.stdout.startswith("missing  s3://plain/lost: ")
    assert (backup / "ledger-000001.jsonl").exists()


@pytest.mark.slow
def test_a_cluster_that_lost_all_buckets_expires_no_export(source: BackupSource, tmp_path: Path) -> None:
    backup = shutil.copytree(source.backup, tmp_path / "backup")
    with serving(tmp_path, with_key=False) as (node,), Client(node.control) as client:
        for _ in range(2):
            assert client.export_buckets(backup, keep=1).warnings
            assert not client.export_buckets(tmp_path / "never had any", keep=1).warnings
        assert client.import_buckets(backup, "s3://plain").restored == 4


def test_an_export_refuses_other_folders(source: BackupSource, client: Client, tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    for folder, content in ((source.node.data_dir, True), (tmp_path, True), (source.backup, False)):
        with pytest.raises(errors.Refused):
            client.export_buckets(folder, content=content)


def test_an_import_replaces_newer_objects_only_by_force(source: BackupSource, client: Client, tmp_path: Path) -> None:
    s3, node, backup = source.s3, source.node, str(tmp_path / "metadata")
    s3.create_bucket(Bucket="zz-newer")
    for key in ("a/deleted", "a/overwritten", "b/deleted"):
        s3.put_object(Bucket="zz-newer", Key=key, Body=b"old")
    node.cli("s3", "export", "--metadata-only", backup)
    assert not BackupFolder(backup).has_blocks
    s3.put_object(Bucket="zz-newer", Key="a/overwritten", Body=b"new")
    for key in ("a/deleted", "b/deleted"):
        s3.delete_object(Bucket="zz-newer", Key=key)

    assert node.cli("s3", "import", backup, "s3://zz-newer/a/").stdout.startswith("kept  s3://zz-newer/a/overwritten: ")
    assert [(it["Key"], it["Body"]) for it in contents(s3, "zz-newer")] == [
        ("a/deleted", b"old"), ("a/overwritten", b"new")]
    done = client.import_buckets(backup, "s3://zz-newer/a/", force=True)
    assert read(s3, "zz-newer", "a/overwritten") == b"old"
    client.restore_conflicts(history=done.displaced_history)
    assert read(s3, "zz-newer", "a/overwritten") == b"new"
    client.discard_conflicts()
    with pytest.raises(errors.NotFound):
        client.import_buckets(backup, "s3://misspelt")


def test_a_second_copy_is_imported_and_a_damaged_dump_changes_nothing(
    source: BackupSource, client: Client, tmp_path: Path
) -> None:
    value = next(row.value for row in rows(source.node, "object", "plain") if row.row_key.key == "ü/small")
    bucket = Row(RowKey("bucket", "", "zz-second"), 1, '{"at":1}')
    gone, stays, torn = (Row(RowKey("object", "zz-second", key), 2, value) for key in ("gone", "stays", "torn"))
    others = [
        Row(RowKey("incident", "", "x"), 2, "{}"), Row(conflict_rows.conflict_key("h", gone.row_key), 2, value)
    ]

    def checkpoint(*state: Row) -> bytes:
        digest = sum(map(ledger_dump.row_checksum, state)) & ledger_dump.DIGEST_MASK
        return ledger_dump.checkpoint_line(ledger_dump.DumpCheckpoint(3, digest, {}))

    text = b"".join([
        ledger_dump.header_line(), *map(ledger_dump.row_line, (bucket, gone)), checkpoint(bucket, gone),
        *map(ledger_dump.row_line, (gone._replace(value=None), stays, *others)), checkpoint(bucket, stays, *others),
        ledger_dump.row_line(torn), b'{"seq":4,"dig',
    ])
    path = tmp_path / "ledger.jsonl"
    path.write_bytes(text.replace(b"stays", b"stayz"))
    assert source.node.cli("s3", "import", str(path), check=False).returncode == errors.Corrupt.exit_code
    assert "zz-second" not in [it.name for it in client.buckets()]
    path.write_bytes(text)
    done = client.import_buckets(path)
    assert (done.restored, done.ignored_lines, list(client.conflicts())) == (2, 2, [])
    assert [(it["Key"], it["Body"]) for it in contents(source.s3, "zz-second")] == [("stays", b"small")]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("copy", ["export", "second copy"])
def test_lost_metadata_is_imported_before_the_loss_is_accepted(tmp_path: Path, size: int, copy: str) -> None:
    backup, saved = tmp_path / "backup", tmp_path / "ledger.jsonl"
    with serving(tmp_path, size) as nodes:
        node, s3 = nodes[0], boto(nodes[0])
        s3.create_bucket(Bucket="lost")
        for key, body in (("k", b"first"), ("k", b"second"), ("deleted", b"x")):
            s3.put_object(Bucket="lost", Key=key, Body=body)
        s3.delete_object(Bucket="lost", Key="deleted")
        expected = contents(s3, "lost")
        node.cli("s3", "export", str(backup))
        assert node.json("ledger", "accept-loss") == [{"accepted": False}]
        for it in nodes:
            it.stop()
        shutil.copy(node.data_dir / "ledger.jsonl", saved)
        for it in nodes:
            for name in ("ledger.sqlite", "ledger.jsonl"):
                (it.data_dir / name).unlink()
        nodes.start()

        assert "may be incomplete" in node.cli("s3", "export", "--keep=1", str(backup), check=False).stderr
        assert node.json("s3", "import", str(backup if copy == "export" else saved))[-1]["restored"] == 3
        done = node.cli("s3", "export", "--keep=1", str(backup), check=False)
        assert done.returncode == 1 and "1 object" in done.stdout
        assert b"incident" not in (backup / "ledger-incomplete.jsonl").read_bytes()
        assert node.json("ledger", "accept-loss") == [{"accepted": True}]
        assert contents(s3, "lost") == expected


@pytest.mark.slow
def test_large_export_is_a_consistent_snapshot(tmp_path: Path) -> None:
    count = 700
    with serving(tmp_path / "old") as (old,), Client(old.control) as client, ThreadPoolExecutor(4) as threads:
        s3 = boto(old)
        s3.create_bucket(Bucket="many")
        list(threads.map(lambda it: s3.put_object(Bucket="many", Key=f"m{it}", Body=b"%d" % it), range(count)))
        value = value_of(rows(old, "object", "many")[0])
        ends = [RowKey("object", "many", key) for key in "az"]
        change(old, *((row_key, value) for row_key in ends))
        writing = threads.submit(
            lambda: [change(old, *((it, value | {"id": id}) for it in ends)) for id in range(1, 200)]
        )
        while True:
            is_last = writing.done()
            assert client.export_buckets(tmp_path / "backup").objects == count + 2
            lines = (tmp_path / "backup" / "ledger.jsonl").read_bytes().splitlines()
            assert json.loads(lines[3])[5] == json.loads(lines[-2])[5]
            if is_last:
                break
        writing.result()
    with serving(tmp_path / "new", 3) as nodes, Client(nodes[2].control) as client:
        assert client.import_buckets(tmp_path / "backup", "s3://many").restored == count + 3
        assert read(boto(nodes[0]), "many", f"m{count - 1}") == b"%d" % (count - 1)


# --- docs/recover.py ---------------------------------------------------------------------------------

def recover(*args: str | Path) -> subprocess.CompletedProcess[str]:
    """Run docs/recover.py without any installed package."""
    command = [sys.executable, "-IS", ROOT / "docs" / "recover.py", *args]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_recover_reads_a_backup_and_names_what_is_lost(source: BackupSource, tmp_path: Path) -> None:
    backup = shutil.copytree(source.backup, tmp_path / "backup")
    assert recover("s3://versioned", tmp_path / "one", backup).returncode == 0
    assert files_in(tmp_path / "one") == {"k": b"third"}
    assert "not empty" in recover("s3://versioned", tmp_path / "one", backup).stderr
    block_file(backup, source.node, "plain", "ü/small").write_bytes(b"smell")
    done = recover("s3://plain", tmp_path / "two", backup)
    assert done.returncode == 1 and 'lost: "\\u00fc/small"' in done.stderr
    assert files_in(tmp_path / "two") == {"big": BIG + b"tail", "empty": b""}
    lines = (backup / "ledger.jsonl").read_bytes().splitlines(keepends=True)
    (backup / "ledger.jsonl").write_bytes(b"".join(line for line in lines if b'"empty"' not in line))
    assert "rows are missing" in recover("s3://plain", tmp_path / "three", backup).stderr


def test_recover_reads_a_killed_node_with_odd_keys(tmp_path: Path) -> None:
    plain = ["a/b", "dir/deep/x", "sp ace\n"]
    odd = ["a", "../escape", "..", f"{tmp_path}/absolute", "x//y", "./x", "n" * 300, "nul\0", "f/"]
    odd.append("p2pfs-renamed/part")
    with serving(tmp_path / "nodes") as (node,):
        s3 = boto(node)
        s3.create_bucket(Bucket="odd")
        for key in plain + odd:
            s3.put_object(Bucket="odd", Key=f"k{len(rows(node, 'object', 'odd')):02}", Body=key.encode())
        written = rows(node, "object", "odd")
        change(node, *((row.row_key, None) for row in written),
               *((row.row_key._replace(key=key), row.value) for row, key in zip(written, plain + odd, strict=True)))
        s3.put_object(Bucket="odd", Key="folder/", Body=b"")
        journal = node.data_dir / "ledger.jsonl"
        wait_until(lambda: journal.exists() and b'"folder/"' in journal.read_bytes(), 30, "the journal is written")
        node.kill()
    for ledger in ("ledger.sqlite", "ledger.jsonl"):
        before, target = files_in(node.data_dir), tmp_path / ledger / "bucket"
        done = recover("s3://odd", target, node.data_dir)
        assert done.returncode == 0 and f"using {node.data_dir / ledger}" in done.stderr, done.stderr
        reported = map(json.loads, done.stdout.splitlines())
        renamed = {row["key"]: Path(row["path"]).relative_to(target) for row in reported}
        assert sorted(renamed) == sorted(odd)
        assert files_in(target.parent) == {f"bucket/{renamed.get(key, key)}": key.encode() for key in plain + odd}
        assert (target / "folder").is_dir() and files_in(node.data_dir) == before
        with contextlib.closing(sqlite3.connect(node.data_dir / "ledger.sqlite")) as db, db:
            db.execute("DELETE FROM rows WHERE key = 'a/b'")  # so that the second copy has to be used


def test_export_from_rebuilt_cluster_does_not_expire_backup(source: BackupSource, tmp_path: Path) -> None:
    backup = Path(shutil.copytree(source.backup, tmp_path / "backup"))
    before = files_in(backup)
    with serving(tmp_path) as (node,):
        boto(node).create_bucket(Bucket="plain")
        boto(node).put_object(Bucket="plain", Key="new", Body=b"new")
        for _ in range(2):
            done = node.cli("s3", "export", "--keep=1", str(backup), check=False)
            assert done.returncode == 1 and "import that export first" in done.stderr
    assert before.items() <= files_in(backup).items()
