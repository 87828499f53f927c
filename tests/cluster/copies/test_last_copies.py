"""Exports and imports on real nodes: none replaces the last copy of something, or drops it silently."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import ROOT, Node, clean_environment
from devtools.harness.s3 import ACCESS, SECRET
from p2pfs import errors
from p2pfs.buckets.master_keys import key_text
from p2pfs.formats.crypt import key_export
from p2pfs.ledger.rows import RowKey, value_of
from p2pfs.setup.minio_variables import anonymous_policy
from tests.cluster.buckets import boto, change, rows, serving

OTHER_KEY = key_text.encode([key_text.Key("payroll", 1, bytes(32))])
ENCRYPTION = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("node")) as (started,):
        started.cli("s3", "kms", "new", "default")
        yield started


@pytest.mark.parametrize(("old", "reason"), [
    (lambda: OTHER_KEY, "payroll version 1"), (lambda: OTHER_KEY[:-9], "damaged"),
    (lambda: OTHER_KEY.decode().encode("utf-8-sig"), "payroll version 1"),
    (lambda: key_export.encrypt(OTHER_KEY, b"ours"), "payroll version 1"),
    (lambda: key_export.encrypt(OTHER_KEY, b"another"), "passphrase is wrong"),
])
def test_an_export_of_keys_does_not_replace_one_with_more(node: Node, tmp_path: Path, old, reason: str) -> None:
    (file := tmp_path / "keys").write_bytes(before := old())
    environment = clean_environment() | {"P2PFS_PASSPHRASE": "ours"}
    done = node.cli("s3", "kms", "export", "--force", str(file), check=False, env=environment)
    assert done.returncode == errors.Refused.exit_code and reason in done.stderr
    assert [it.read_bytes() for it in tmp_path.iterdir()] == [before]


def test_keys_in_utf_16_are_refused_with_the_remedy_and_never_overwritten(node: Node, tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_bytes(before := OTHER_KEY.decode().encode("utf-16"))
    done = node.cli("s3", "kms", "import", str(file), check=False)
    assert done.returncode == errors.Corrupt.exit_code and str(file) in done.stderr and "UTF-8" in done.stderr
    node.cli("s3", "kms", "export", "--force", str(file))
    assert [it.read_bytes() for it in tmp_path.glob("keys.*")] == [before]


def test_an_export_of_keys_sets_aside_what_it_cannot_read(node: Node, tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_bytes(b"encrypted by another program")
    done = node.cli("s3", "kms", "export", "--force", str(file))
    (aside,) = tmp_path.glob("keys.*")
    assert aside.read_bytes() == b"encrypted by another program" and str(aside) in done.stderr
    node.cli("s3", "kms", "rotate", "default")
    assert node.json("s3", "kms", "export", "--force", str(file))[0]["versions"] == 2
    assert set(tmp_path.iterdir()) == {file, aside}


def back_up_and_lose(node: Node, bucket: str, backup: str) -> dict:
    """Export a bucket with settings and one object, delete it, and return its settings."""
    s3 = boto(node)
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=ENCRYPTION)
    s3.put_bucket_policy(Bucket=bucket, Policy=anonymous_policy(bucket, "download"))
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    node.cli("s3", "export", backup)
    before = settings(node, bucket)
    s3.delete_object(Bucket=bucket, Key="k")
    node.cli("s3", "rb", bucket)
    return before


def settings(node: Node, bucket: str) -> dict:
    return next(value_of(row) for row in rows(node, "bucket") if row.row_key.key == bucket)


@pytest.mark.parametrize("policy", ["none", "download"])
def test_an_import_gives_a_new_empty_bucket_its_settings(tmp_path: Path, policy: str) -> None:
    backup = str(tmp_path / "backup")
    with serving(tmp_path) as (node,):
        before = back_up_and_lose(node, "photos", backup)
        made = {"at": before["at"] + 1} | ({"policy": anonymous_policy("photos", policy)} if policy != "none" else {})
        change(node, (RowKey("bucket", "", "photos"), made))  # as the variables of a container do
        node.cli("s3", "import", backup)
        assert settings(node, "photos") == before
        assert node.cli("ledger", "conflicts").stdout == ""
        boto(node).put_object(Bucket="photos", Key="k", Body=b"new")
        node.cli("s3", "export", backup)


def test_an_import_fails_without_the_settings_of_a_bucket_in_use_and_exports_go_on(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with serving(tmp_path) as (node,):
        before = back_up_and_lose(node, "photos", str(backup))
        node.cli("s3", "mb", "photos")
        for key in ("first", "second"):
            boto(node).put_object(Bucket="photos", Key=key, Body=b"private")
            assert "incomplete" in node.cli("s3", "export", "--keep=1", str(backup), check=False).stderr
        assert len(list(backup.glob("ledger-incomplete*.jsonl"))) == 2, "each may be the only copy of its rows"

        done = node.cli("s3", "import", str(backup), check=False)
        assert done.returncode == 1 and "settings of 1 bucket" in done.stderr
        assert "policy" not in settings(node, "photos")
        node.cli("s3", "import", str(backup), "s3://photos/k")  # this asks for no settings
        node.cli("s3", "export", str(backup))
        node.cli("s3", "import", "--force", str(backup / "ledger-000001.jsonl"))
        assert settings(node, "photos") == before
        node.cli("s3", "export", "--keep=1", str(backup))
        assert [it.name for it in backup.glob("*.jsonl")] == ["ledger.jsonl"]


def test_an_import_fails_only_for_kept_settings_that_protect_data(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with serving(tmp_path) as (node,):
        node.cli("s3", "mb", "photos")
        before = settings(node, "photos")
        node.cli("s3", "export", backup)
        for changed, code in (
            ({"tags": {"a": "b"}}, 0), ({"quota": 1 << 30}, 0), ({"tags": {"a": "b"}, "acl": "public-read"}, 1),
            ({"later": 1}, 1),
        ):
            change(node, (RowKey("bucket", "", "photos"), before | changed))
            done = node.cli("s3", "import", backup, check=False)
            assert done.returncode == code and done.stdout.startswith("kept  s3://photos"), (changed, done)


def test_a_damaged_export_does_not_let_an_emptied_cluster_remove_the_earlier_ones(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with serving(tmp_path) as (node,):
        back_up_and_lose(node, "photos", str(backup))
        (backup / "ledger-000001.jsonl").write_bytes(good := (backup / "ledger.jsonl").read_bytes())
        (backup / "ledger.jsonl").write_bytes(good[:-9])
        done = node.cli("--json", "s3", "export", "--keep=1", str(backup), check=False)
        assert done.returncode == 1 and json.loads(done.stdout)["removed_bytes"] == 0
        assert (backup / "ledger-000001.jsonl").read_bytes() == good


def test_a_migration_from_an_empty_source_deletes_nothing(node: Node) -> None:
    s3, url = boto(node), f"http://{node.options['s3.listen']}"
    for bucket in ("emptied", "migrated"):
        s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket="migrated", Key="k", Body=b"only here")
    environment = clean_environment() | {"AWS_EC2_METADATA_DISABLED": "true"}
    for side in ("SOURCE", "AWS"):
        environment |= {f"{side}_ACCESS_KEY_ID": ACCESS, f"{side}_SECRET_ACCESS_KEY": SECRET}
    command = [sys.executable, ROOT / "docs/migrate.py", "copy", "--delete", f"{url}/emptied", f"{url}/migrated"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1 and "the source has no objects" in done.stderr
    assert len(rows(node, "object", "migrated")) == 1
