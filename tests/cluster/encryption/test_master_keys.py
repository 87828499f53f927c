"""`s3 kms` on real nodes, with objects that the S3 gateway encrypts."""

import os
import shutil
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Node, clean_environment, frozen, wait_until
from devtools.harness.s3 import ACCESS, make_key
from p2pfs import Client, errors
from p2pfs.buckets.master_keys import master_key_file, wrapping
from p2pfs.buckets.master_keys.verbs import KMS_CURRENT, KeyRequest
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, value_of
from tests.cluster.buckets import boto, change, contents, read, rows, serving
from tests.cluster.encryption.kms_commands import SSE, WAIT_S, kms, lose_keys, saved, states


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("kms")) as (only,):
        yield only


@pytest.fixture(scope="module")
def s3(node: Node) -> Any:
    return boto(node)


def test_rotation_rewraps_objects_versions_and_uploads(node: Node, s3: Any) -> None:
    node.cli("s3", "kms", "new", "app")
    s3.create_bucket(Bucket="rotated", ObjectLockEnabledForBucket=True)
    for body in (b"first", b"second"):
        s3.put_object(Bucket="rotated", Key="ü", Body=body, ObjectLockLegalHoldStatus="ON", Tagging="a=b", **kms("app"))
    s3.put_object(Bucket="rotated", Key="other", Body=b"other key", **SSE)
    upload = {"Bucket": "rotated", "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **kms("app"))["UploadId"]
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
    before, other = contents(s3, "rotated"), rows(node, "object", "rotated")[0]
    with Client(node.control) as client:
        with pytest.raises(errors.Refused, match="used by 3 of the objects"):
            client.remove_master_key("app")
        new = client.rotate_master_key("app", wait=True)
        with pytest.raises(errors.Refused, match="is the current one"):
            client.remove_master_key("app", version=2)
        client.remove_master_key("app", version=1)
    assert states(node, "app") == {1: "removed", 2: "current"}
    assert value_of(rows(node, "version", "rotated")[0])["seal"]["master"] == new.fingerprint
    assert contents(s3, "rotated") == before and rows(node, "object", "rotated")[0] == other
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert read(s3, "rotated", "parts") == b"part"


@pytest.mark.slow
def test_a_removed_key_is_erased_unless_a_late_write_used_it(node: Node, s3: Any, tmp_path: Path) -> None:
    s3.create_bucket(Bucket="late")
    with NodeClient(str(node.control)) as client:
        unused, used = (client.new_master_key(name) for name in ("unused", "used"))
        s3.put_object(Bucket="late", Key="k", Body=b"late", **kms("used"))
        (row,) = rows(node, "object", "late")
        s3.delete_object(Bucket="late", Key="k")
        s3.put_bucket_encryption(Bucket="late", ServerSideEncryptionConfiguration={"Rules": [
            {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "unused"}}
        ]})
        with pytest.raises(errors.Refused, match="the bucket late encrypts with unused"):
            client.remove_master_key("unused")
        s3.delete_bucket_encryption(Bucket="late")
        client.export_master_keys(tmp_path / "keys")
        for name in ("unused", "used"):
            client.remove_master_key(name)
        with pytest.raises(errors.NotFound):
            client.master_keys.check("unused")
        removed = [it for it in rows(node, "master") if it.row_key.key in (unused.fingerprint, used.fingerprint)]
        change(node, (row.row_key, row.value), *((it.row_key, value_of(it) | {"removed_at": 1}) for it in removed))
        wait_until(lambda: unused.fingerprint not in saved(node), WAIT_S, "the unused key is erased")
        wait_until(lambda: states(node, "used") == {1: "current"}, WAIT_S, "the used key is back")
        assert read(s3, "late", "k") == b"late" and not states(node, "unused")
        assert unused.fingerprint in {it.fingerprint for it in client.import_master_keys(tmp_path / "keys").added}
        assert unused.fingerprint in saved(node)


def test_given_material_and_bad_requests(node: Node, tmp_path: Path) -> None:
    with Client(node.control) as client:
        given = client.new_master_key("given", material=b"g" * 32)
        assert client.new_master_key("given", material=b"g" * 32) == given
        for name, material in (("given", b"h" * 32), ("given", None), ("again", b"g" * 32)):
            with pytest.raises(errors.Refused):
                client.new_master_key(name, material=material)
        with pytest.raises(errors.UsageError):
            client.new_master_key("a b")
        with pytest.raises(errors.NotFound):
            client.rotate_master_key("none")
        with pytest.raises(errors.NotFound):
            client.remove_master_key("given", version=7)
        (tmp_path / "file").write_text("not keys")
        with pytest.raises(errors.Refused, match="exists"):
            client.export_master_keys(tmp_path / "file")
        with pytest.raises(errors.Corrupt):
            client.import_master_keys(tmp_path / "file")
        (tmp_path / "link").symlink_to("file")
        with pytest.raises(errors.Refused, match="symbolic link"):
            client.export_master_keys(tmp_path / "link", force=True)
        piped = node.cli("s3", "kms", "export", "-", check=False, cwd=tmp_path)
        assert piped.returncode == errors.UsageError.exit_code and not (tmp_path / "-").exists()
        client.export_master_keys(tmp_path / "file", force=True)
        assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == 0o600
        (tmp_path / "file").write_bytes((tmp_path / "file").read_bytes()[:-9])
        assert client.import_master_keys(tmp_path / "file").is_damaged


def test_keys_are_only_in_the_key_file(node: Node, s3: Any, tmp_path: Path) -> None:
    s3.create_bucket(Bucket="hidden")
    with Client(node.control) as client:
        client.new_master_key("hidden")
    s3.put_object(Bucket="hidden", Key="k", Body=b"x", **kms("hidden"))
    assert "recovery-kit" in node.cli("s3", "export", str(tmp_path / "backup")).stderr
    listed, doctor = node.cli("s3", "kms", "ls"), node.cli("--json", "doctor", check=False).stdout
    for text in (listed.stderr, doctor):
        assert "was never exported" in text
        assert "on the same file system as its blocks" in text
    assert node.log().count("are on the same file system as the blocks") == 1
    with frozen(node):
        files = [it for folder in (node.data_dir, tmp_path) for it in folder.rglob("*") if it.is_file()]
        data = b"".join(it.read_bytes() for it in files if not it.name.startswith("master-keys"))
    data += (node.log() + listed.stdout + doctor).encode()
    for key in master_key_file.load(node.data_dir / "master-keys").values():
        assert key.material not in data and key.material.hex().encode() not in data


@pytest.mark.slow
def test_a_backup_is_restored_into_a_cluster_with_its_own_default(tmp_path: Path) -> None:
    backup, keys = str(tmp_path / "backup"), str(tmp_path / "keys")
    passphrase = clean_environment() | {"P2PFS_PASSPHRASE": "five random words are enough"}
    with serving(tmp_path / "old") as (old,):
        s3 = boto(old)
        s3.create_bucket(Bucket="moved")
        s3.put_object(Bucket="moved", Key="k", Body=b"content", **SSE)
        old.cli("s3", "export", backup)
        old.cli("s3", "kms", "rotate", "--wait", "default")
        assert old.json("s3", "import", backup, "s3://moved")[-1]["unchanged"] == 2
        old.cli("s3", "kms", "export", "--passphrase", keys, env=passphrase)
        assert not old.cli("s3", "export", "--metadata-only", str(tmp_path / "again")).stderr
    with serving(tmp_path / "new") as (new,):
        s3 = boto(new)
        s3.create_bucket(Bucket="own")
        s3.put_object(Bucket="own", Key="k", Body=b"own", **SSE)
        refused = new.cli("s3", "import", backup, "s3://moved", check=False)
        assert refused.returncode == 1 and "s3 kms import" in refused.stdout
        assert new.cli("s3", "kms", "import", keys, check=False).returncode == errors.UsageError.exit_code
        new.cli("s3", "kms", "import", keys, env=passphrase)
        new.cli("s3", "import", backup, "s3://moved")
        assert states(new, "default") == {1: "current", 2: "earlier", 3: "earlier"}
        assert (read(s3, "moved", "k"), read(s3, "own", "k")) == (b"content", b"own")

        # A ledger that has lost the registrations gets back those that objects use.
        change(new, *((it.row_key, None) for kind in ("master", "master-name") for it in rows(new, kind)))
        assert read(s3, "own", "k") == b"own"
        wait_until(lambda: len(states(new, "default")) == 2, WAIT_S, "the keys of both objects are registered")
        assert new.json("s3", "kms", "export", keys, "--force")[0]["versions"] == 3


@pytest.mark.slow
def test_a_lone_node_moves_loses_and_regains_its_keys_and_changes_its_secret(tmp_path: Path) -> None:
    secrets = tmp_path / "secret"
    secrets.touch(0o600)
    with serving(tmp_path) as (node,):
        s3 = boto(node, retries={"total_max_attempts": 1})
        s3.create_bucket(Bucket="lone")
        s3.put_object(Bucket="lone", Key="k", Body=b"content", **SSE)
        node.stop()
        node.options["s3.master_key_file"] = str(tmp_path / "disk" / "keys")
        secrets.write_text(f"{'2' * 64}\n{node.options.pop('cluster.secret')}\n")
        node.options["cluster.secret_file"] = str(secrets)
        node.start()
        node.cli("s3", "key", "rm", ACCESS)
        make_key(node.control)
        wait_until(lambda: "cannot save its master keys" in str(node.status()), WAIT_S, "the missing folder shows")
        assert read(s3, "lone", "k") == b"content"
        assert "too few members could save" in node.cli("s3", "kms", "new", "app", check=False).stderr
        (tmp_path / "disk").mkdir()
        wait_until(lambda: not saved(node), WAIT_S, "the keys have moved")
        node.stop()
        shutil.move(tmp_path / "disk", tmp_path / "away")
        secrets.write_text("2" * 64)
        node.start()
        wait_until(lambda: "create or mount it" in str(node.status()), WAIT_S, "the cause shows")
        (tmp_path / "disk").mkdir()
        wait_until(lambda: master_key_file.load(tmp_path / "disk" / "keys"), WAIT_S, "it is back from escrow")
        assert read(s3, "lone", "k") == b"content"
        wait_until(lambda: "master key" not in str(node.status()), WAIT_S, "all is well")


@pytest.mark.slow
def test_members_agree_on_the_default_and_repair_each_other(tmp_path: Path) -> None:
    with serving(tmp_path, 3, with_key=False) as cluster:
        a, b, c = cluster
        make_key(a.control)
        wait_until(lambda: len(a.status()["ledger"]["voters"]) == 3, WAIT_S, "three voters")
        c.kill()
        object_key = os.urandom(32)

        def wrap(node: Node) -> dict[str, str]:
            with Client(node.control) as client:
                material = client._call(KMS_CURRENT, KeyRequest("default")).material
            return wrapping.wrap(bytes.fromhex(material), object_key)

        with ThreadPoolExecutor(4) as pool:
            first, *others = pool.map(wrap, (a, b, a, b))
        assert others == [first] * 3 and states(a, "default") == {1: "current"}
        c.start()
        for node in cluster:
            wait_until(lambda node=node: saved(node) == {first["master"]}, WAIT_S, "exactly one key")  # type: ignore[misc]

        lose_keys(b)
        b.start()
        with NodeClient(str(b.control)) as gateway:
            wait_until(lambda: saved(b), WAIT_S, "the lost file is back")
            assert gateway.master_keys.unwrap(first) == object_key

        # The next leader finishes a rotation.
        a.cli("s3", "mb", "bucket")
        change(a, (RowKey("upload", "bucket", "k", 1), {"at": 2**44, "seal": first}))
        leader = next(it for it in cluster if it.name == a.status()["ledger"]["leader"])
        with Client(leader.control) as client:
            new = client.rotate_master_key("default")
        leader.kill()
        one, other = cluster.running()
        wait_until(lambda: states(one, "default") == {1: "earlier", 2: "current"}, WAIT_S, "the rewrapping ends")
        seal = value_of(rows(one, "upload", "bucket")[0])["seal"]
        with NodeClient(str(other.control)) as gateway:
            assert (seal["master"], gateway.master_keys.unwrap(seal)) == (new.fingerprint, object_key)
        other.kill()
        assert one.json("s3", "kms", "export", str(tmp_path / "keys"))[0]["versions"] == 2
