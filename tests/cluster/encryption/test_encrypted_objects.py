"""Tests that everything besides the S3 port gives and takes the plaintext of encrypted objects."""

import base64
import io
import json
import random
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from devtools.harness.all_verbs import send_raw
from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Node
from p2pfs import Client, errors
from p2pfs.client import part_files
from p2pfs.client.download import decrypt
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.protocol import wire
from tests.cluster import buckets
from tests.cluster.http.http_client import http_request as get
from tests.cluster.http.share_fixtures import archived

MIB = 2**20
MARK = b"this text must reach no disk"
PARTS = [random.Random(size).randbytes(size) for size in (5 * MIB + 3, MIB + 7)]
FILES = {"empty": b"", "small.txt": MARK, "edge": (MARK * 3000)[: wire.MAX_SMALL], "sub/large one": MARK * 80_000}
OBJECTS = {**FILES, "parts": b"".join(PARTS)}
DEFAULT = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Has OBJECTS below s3://vault/d/: a stored directory, and a multipart upload."""
    folder, tree = tmp_path_factory.mktemp("node"), tmp_path_factory.mktemp("tree")
    options = {"gateway__listen": "127.0.0.1:0", "gateway__anonymous": "read"}
    with buckets.serving(folder, **options) as cluster, Client(cluster[0].control) as client:
        s3, name = buckets.boto(cluster[0]), {"Bucket": "vault", "Key": "d/parts"}
        s3.create_bucket(Bucket="vault")
        s3.put_bucket_versioning(Bucket="vault", VersioningConfiguration={"Status": "Enabled"})
        s3.put_object(Bucket="vault", Key="before", Body=b"stored before the default")
        s3.put_bucket_encryption(Bucket="vault", ServerSideEncryptionConfiguration=DEFAULT)
        s3.put_object(Bucket="vault", Key="customer", Body=b"secret", SSECustomerAlgorithm="AES256",
                      SSECustomerKey="k" * 32)
        name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
        s3.complete_multipart_upload(**name, MultipartUpload={"Parts": [
            {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=data)["ETag"]}
            for number, data in enumerate(PARTS, 1)
        ]})
        (tree / "sub").mkdir()
        for key, data in FILES.items():
            (tree / key).write_bytes(data)
        client.store_objects(tree, "s3://vault/d/")
        yield cluster[0]


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control) as client:
        yield client


@pytest.fixture(scope="module")
def url(node: Node) -> str:
    with Client(node.control) as client:
        return client.token(role="read", expires_s=600).url.rstrip("/")


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def unpacked(tar: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(tar)) as archive:
        return {it.name: file.read() for it in archive if (file := archive.extractfile(it))}


def test_what_the_client_stores_is_encrypted_for_s3_clients(node: Node, client: Client, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(MARK * 2)
    assert client.store(tmp_path / "file", name="s3://vault/new/").size == len(MARK) * 2
    assert client.store(io.BytesIO(MARK * 50_000), name="s3://vault/new/stream").link is None
    assert client.store(tmp_path / "file", name="s3://vault/dry/", dry_run=True) and not client.exists("vault/dry/file")
    s3, written = buckets.boto(node), {"new/file": MARK * 2, "new/stream": MARK * 50_000}
    for key, data in (written | {f"d/{key}": data for key, data in OBJECTS.items()}).items():
        response = s3.get_object(Bucket="vault", Key=key)
        assert response["ServerSideEncryption"] == "AES256" and response["Body"].read() == data
    blocks = [it.path for it in block_copies(node.data_dir)]
    assert len(blocks) > 8 and not [path for path in blocks if MARK in path.read_bytes()]


def test_plaintext_is_refused(node: Node, client: Client, url: str) -> None:
    cid = client.store(io.BytesIO(b"plain" * 20), name="plain").cid
    for verb, body in (("OBJECT", None), ("OBJECTWITHKEY", bytes(32))):
        with pytest.raises(errors.Refused, match="encrypted"):
            send_raw(client, verb, str(cid), "s3://vault/plain", body=body)
    with pytest.raises(errors.UsageError, match="chunker"):
        client.store(io.BytesIO(b""), name="s3://vault/plain", chunker="fixed-256KiB")
    token = f"Bearer {client.token(role='store', expires_s=600).token}"
    assert get(f"{url}/api/v1/files/s3://vault/plain", "PUT", b"plain", Authorization=token).status == 409
    assert not client.exists("s3://vault/plain")


@pytest.mark.parametrize("key", OBJECTS)
def test_the_client_reads_plaintext(client: Client, key: str, tmp_path: Path) -> None:
    ref, data = f"s3://vault/d/{key}", OBJECTS[key]
    path, info = client.get(ref, tmp_path), client.stat(ref)
    assert path.read_bytes() == data == b"".join(client.read(ref.removeprefix("s3://")))
    assert (info.size, info.total_size, info.encryption) == (len(data), len(data), "AES256")
    assert [it.size for it in client.ls(ref)] == [it.size for it in client.objects(ref)] == [len(data)]
    assert len(b"".join(client.read(info.cid))) > len(data)
    start = len(data) * 5 // 6 - len(data) // 100
    assert b"".join(client.read(ref, start, MIB)) == data[start:][:MIB]
    with client.open(ref) as file:
        assert file.seek(start) == start and file.read() == data[start:]
    assert not list(client.diff(ref, path))
    path.write_bytes(data[:-1] + b"?")
    assert [it.change for it in client.diff(ref, path)] == ["changed"]


def test_a_get_resumes_within_the_parts(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ref, data, read = "s3://vault/d/parts", OBJECTS["parts"], decrypt.read
    Path(part_files.part_path(str(tmp_path / "parts"), str(client.stat(ref).cid))).write_bytes(data[:-1])
    lengths: list[int] = []
    monkeypatch.setattr(decrypt, "read", lambda *args: lengths.append(args[3]) or read(*args))
    assert client.get(ref, tmp_path).read_bytes() == data
    assert lengths == [63]


def test_folders_are_fetched_and_updated(client: Client, tmp_path: Path) -> None:
    client.get_objects("s3://vault/d/", tmp_path / "d")
    assert files_in(tmp_path / "d") == OBJECTS
    for key in ("small.txt", "parts"):
        (tmp_path / "d" / key).write_bytes(OBJECTS[key][:-1] + b"?")
    (tmp_path / "d/edge").write_bytes(b"".join(client.read(client.stat("vault/d/edge").cid)))
    (tmp_path / "d/sub/large one").touch()
    for dry_run in (True, False):
        result = client.get_objects("s3://vault/d/", tmp_path / "d", update=True, dry_run=dry_run)
        assert (result.changed, result.same) == (3, 2)
    assert files_in(tmp_path / "d") == OBJECTS
    assert [it.path for it in client.get_objects("s3://vault/", tmp_path / "all").left_out] == ["customer"]


def test_an_old_version_has_a_ref(node: Node, client: Client, url: str, tmp_path: Path) -> None:
    name = "s3://vault/v/50% é"
    for data in (b"same", b"more", b"same"):
        client.store(io.BytesIO(data), name=name)
    new, middle, old = (str(it.ref) for it in client.objects(name, versions=True))
    assert [line.split()[0] for line in node.cli("ls", "--versions", name).stdout.splitlines()] == [new, middle, old]
    assert client.get(middle, tmp_path) == tmp_path / "50% é" and (tmp_path / "50% é").read_bytes() == b"more"
    assert not list(client.diff(old, new)) and list(client.diff(old, middle))
    with pytest.raises(errors.UsageError, match="single version"):
        client.remove(old)
    target = f"{url}/api/v1/files/{middle.replace('%', '%25')}"
    assert get(target).status == 403
    assert get(target, Authorization=f"Bearer {client.token(role='read', expires_s=600).token}").body == b"more"


@pytest.mark.parametrize("ref", ["s3://vault/d/parts", "vault/customer"])
def test_older_clients_get_an_error(client: Client, ref: str, tmp_path: Path) -> None:
    with (tmp_path / "file").open("wb+") as file:
        requests: list[tuple[Any, ...]] = [("READ", ref, 0, 0), ("RESOLVE", ref), ("FETCH", ref)]
        requests += [("EXPORT", ref)] * ("customer" not in ref)
        for request in requests:
            with pytest.raises(errors.Encrypted):
                send_raw(client, *request, fds=(file.fileno(),) * ("FETCH" in request))
    with pytest.raises(errors.Encrypted):
        send_raw(client, "STAT", ref)


def test_sse_c_and_snapshots_are_refused(client: Client, url: str, tmp_path: Path) -> None:
    with pytest.raises(errors.Encrypted, match="SSE-C"):
        client.get("s3://vault/customer", tmp_path)
    assert client.stat("s3://vault/customer")[2] == 6 and get(f"{url}/pins/vault/customer").status == 409
    with pytest.raises(errors.Refused, match="snapshot has no keys"):
        client.snapshot("vault")


def test_snapshot_and_export_give_the_ciphertext_of_sse_c(node: Node, client: Client, tmp_path: Path) -> None:
    s3, key = buckets.boto(node), {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    s3.create_bucket(Bucket="mixed")
    s3.put_object(Bucket="mixed", Key="plain", Body=b"plain")
    assert "ciphertext" not in node.cli("export", "s3://mixed/plain", "-o", str(tmp_path / "plain")).stderr
    assert "ciphertext" not in node.cli("snapshot", "mixed").stderr
    s3.put_object(Bucket="mixed", Key="secret", Body=MARK, **key)
    cid = client.stat("s3://mixed/secret").cid
    ciphertext, car = b"".join(client.read(cid)), io.BytesIO()

    done = node.cli("--json", "snapshot", "mixed")
    taken = json.loads(done.stdout)
    assert (taken["objects"], taken["encrypted"], taken["size"]) == (2, 1, 5 + len(ciphertext))
    assert "ciphertext" in done.stderr
    client.get(taken["cid"], tmp_path / "taken")
    assert {it.name: it.read_bytes() for it in (tmp_path / "taken").iterdir()} == {
        "plain": b"plain", "secret": ciphertext,
    }
    assert b"".join(client.read(f"p2pfs:{cid}#k={base64.urlsafe_b64encode(b'k' * 32).decode().rstrip('=')}")) == MARK

    assert "ciphertext" in node.cli("export", "s3://mixed/secret", "-o", str(tmp_path / "car")).stderr
    client.export_car(cid, car)
    assert (tmp_path / "car").read_bytes() == car.getvalue()


@pytest.mark.parametrize("key", ["empty", "small.txt", "parts"])
def test_http_gives_plaintext_by_name_only(client: Client, url: str, key: str) -> None:
    ref, data = f"s3://vault/d/{key}", OBJECTS[key]
    stored = get(f"{url}/ipfs/{client.stat(ref).cid}").body
    for address in (f"{url}/pins/vault/d/{key}", f"{url}/api/v1/files/{ref}", f"{url}/api/v1/content?path={ref}",
                    client.share(ref).url):
        response = get(address)
        assert (response.status, response.body == data, "X-Ipfs-Path" in response.headers) == (200, True, False)
        assert not data or get(address, Range=f"bytes=-{2 * MIB}").body == data[-2 * MIB :]
    assert get(f"{url}/ipfs/{client.stat(ref).cid}").body == stored != data
    assert unpacked(get(f"{url}/pins/vault/d/{key}?format=tar").body) == {key: data}
    assert get(f"{url}/pins/vault/d/{key}?format=car").status == 409


@pytest.mark.parametrize(("change", "error"), [
    ({"seal": {"size": 0}}, errors.Corrupt), ({"parts": [len(PARTS[0])]}, errors.Corrupt),
    ({"parts": []}, errors.Corrupt), ({"seal": {"wrapped": ""}}, errors.Corrupt),
    ({"seal": {"master": "0" * 32}}, errors.Unready),
], ids=str)
def test_a_damaged_row_or_a_lost_key_fails_only_its_object(
    node: Node, client: Client, tmp_path: Path, change: dict[str, Any], error: type[Exception]
) -> None:
    row = next(it for it in buckets.rows(node, "object", "vault") if it.row_key.key == "d/parts")
    row_key, value = row.row_key._replace(key="d/sub/bad"), json.loads(row.value)
    buckets.change(node, (row_key, value | change | {"seal": value["seal"] | change.get("seal", {})}))
    try:
        with pytest.raises(error):
            next(client.read("s3://vault/d/sub/bad"))
        with pytest.raises(ClientError, match=r"InternalError|ServiceUnavailable"):
            buckets.boto(node, retries={"total_max_attempts": 1}).get_object(Bucket="vault", Key=row_key.key)
        (left_out,) = client.get_objects("s3://vault/d/sub/", tmp_path / "sub").left_out
        assert left_out.path == row_key.key and "SSE-C" not in left_out.reason
        assert list(files_in(tmp_path / "sub")) == ["large one"]
    finally:
        buckets.change(node, (row_key, None))


def test_folders_over_http(client: Client, url: str) -> None:
    listed = get(f"{url}/api/v1/folder?path=s3://vault/d/&order=size").body
    rows = {it["name"]: (it["size"], it["encryption"]) for it in json.loads(listed)["rows"] if it["type"] == "file"}
    assert rows == {key: (len(data), "AES256") for key, data in OBJECTS.items() if "/" not in key}
    assert b"wrapped" not in listed
    assert unpacked(get(f"{url}/api/v1/archive?path=s3://vault/d/").body) == {f"d/{k}": v for k, v in OBJECTS.items()}
    assert sorted(archived(client.share("s3://vault/d/").url.rstrip("/") + "/").values()) == sorted(OBJECTS.values())


def test_the_gateway_reads_without_a_plain_socket(node: Node) -> None:
    with NodeClient(str(node.control)) as gateway:
        content = gateway.resolve("s3://vault/d/parts").encrypted
        assert content is not None
        assert b"".join(gateway.read_plain(content, 4 * MIB, 2 * MIB)) == OBJECTS["parts"][4 * MIB : 6 * MIB]
        with pytest.raises(errors.Corrupt):
            next(gateway.read_plain(content.of(content.cid, content.runs, bytes(32)), 0, 1))


@pytest.mark.slow
def test_a_backup_is_recovered_offline_and_imported_whole(node: Node, client: Client, tmp_path: Path) -> None:
    node.cli("s3", "export", str(tmp_path / "backup"))
    node.cli("s3", "kms", "export", str(tmp_path / "keys"))
    recover = [sys.executable, str(Path(__file__).parents[3] / "docs/recover.py")]
    for name, options in (("with", [f"--master-keys={tmp_path}/keys"]), ("without", [])):
        arguments = ["s3://vault/d/", str(tmp_path / name), str(tmp_path / "backup")]
        done = subprocess.run([*recover, *options, *arguments], check=False, capture_output=True, timeout=60)
        assert (done.returncode, b"give --master-keys" in done.stderr) == ((0, False) if options else (1, True))
    assert files_in(tmp_path / "with/d") == OBJECTS and not files_in(tmp_path / "without")
    with buckets.serving(tmp_path / "other") as cluster, Client(cluster[0].control) as other:
        cluster[0].cli("s3", "kms", "import", str(tmp_path / "keys"))
        other.import_buckets(tmp_path / "backup")
        assert b"".join(other.read("s3://vault/d/parts")) == OBJECTS["parts"]
        assert list(other.read("s3://vault/before")) == list(client.read("s3://vault/before"))
