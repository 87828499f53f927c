"""Tests what a mount shows of a real node, without the kernel."""

import contextlib
import hashlib
import io
import os
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cbor2
import pytest

from devtools.harness import cluster as harness
from p2pfs import Client, errors
from p2pfs.client.mount import folders, roots, tree_nodes
from p2pfs.client.mount.block_cache import Blocks, Remote
from p2pfs.client.mount.roots import find_root
from p2pfs.client.mount.tree_nodes import Directory, File, Node, Symlink
from p2pfs.client.rpc.calls import Calls, ResponseStream

VECTORS = harness.ROOT / "tests/vectors/public"
WORDS = ["a", "a", "a", "a.txt", "a b", "a0", "a-", "", ".", "..", "_", "\U0010ffff", "é" * 128, "é" * 129, "x" * 255,
         tree_nodes.mounted_name(b"a", b"file").decode()]


def find(client: Client, ref: str | None, path: str | bytes = "") -> Any:
    """Look up a path with empty caches."""
    source = client._encrypted(ref) if ref and "#" in ref else ref
    node: Any = find_root(Blocks(Remote(client._calls, 10), 2**25), source)
    for name in filter(None, os.fsencode(path).split(b"/")):
        node = node.lookup(name)
    return node


def read(node: Node) -> bytes:
    """Return the content, read in ranges that are not aligned with anything."""
    if isinstance(node, File):
        starts = range(0, node.size, 333_333)
        return b"".join(chunk for it in starts for chunk in node.read(it, min(it + 333_333, node.size)))
    return node.target if isinstance(node, Symlink) else b""


def walk(directory: Directory, prefix: bytes = b"") -> Iterator[tuple[bytes, Node]]:
    for name, node in directory.entries():
        assert re.fullmatch(rb"(?!\.\.?\Z)[^/\0]{1,255}", name)
        yield prefix + name, node
        if isinstance(node, Directory):
            yield from walk(node, prefix + name + b"/")


def contents(directory: Directory) -> dict[bytes, bytes]:
    return {path: read(node) for path, node in walk(directory) if isinstance(node, File)}


@pytest.mark.parametrize("options", [{}, {"chunker": "fastcdc-256KiB", "hash": "blake3"}, {"encrypt": True}])
def test_a_directory_is_shown_as_stored(client: Client, tree: Path, options: dict[str, Any]) -> None:
    stored = client.store(tree, preserve=True, **options)
    shown = {tree / os.fsdecode(path): node for path, node in walk(find(client, stored.link or str(stored.cid)))}
    assert set(shown) == set(tree.rglob("*"))
    for path, node in shown.items():
        assert (node.mode, node.mtime_ns) == (path.lstat().st_mode, path.lstat().st_mtime_ns), path
        if not path.is_dir():
            assert read(node) == (os.readlink(bytes(path)) if path.is_symlink() else path.read_bytes()), path


def test_every_form_of_ref(client: Client, tree: Path) -> None:
    small = (tree / "sub/small").read_bytes()
    cid = client.store(tree, name="refs/tree").cid
    client.create_bucket("forms")
    client.store(tree / "sub/small", name="s3://forms/sub/small")
    link = str(client.store(tree, encrypt=True).link)
    for ref, path in [
        (None, "pins/refs/tree/sub/small"), (None, f"cid/{cid}/sub/small"), (None, "buckets/forms/sub/small"),
        (str(cid), "sub/small"), (f"{cid}/sub", "small"), ("refs/tree", "sub/small"), ("refs/tree/", "sub/small"),
        ("refs/tree/sub", "small"), ("refs", "tree/sub/small"), ("refs/", "tree/sub/small"),
        ("s3://", "forms/sub/small"), ("s3://forms", "sub/small"), ("s3://forms/sub", "small"),
        ("s3://forms/sub/", "small"), ("forms", "sub/small"), ("forms/sub/", "small"),
        (link.replace("#", "/sub#"), "small"), (link.replace("#", "/sub/small#"), "small"),
        (client.store(tree / "sub/small", encrypt="passphrase").link, "file"),
    ]:
        assert read(find(client, ref, path)) == small, ref
    for ref in ("refs/tree/leaf", f"{cid}/link", "s3://forms/sub/small", "s3://forms/\udce9/", "s3://forms/\udce9"):
        with pytest.raises(errors.UsageError):
            find(client, ref)
    for ref in ("absent", "refs/tree/absent", "s3://absent", "s3://A", "forms/absent", link.replace("#", "/absent#")):
        with pytest.raises(errors.NotFound):
            find(client, ref)
    for folder in ("pins", "buckets", "buckets/forms", "cid", "versions/pins", "pins/refs/tree"):
        for name in (b"su", b"\xff", b"x" * 1024, tree_nodes.mounted_name(b"")):
            assert find(client, None, folder).lookup(name) is None


@pytest.mark.parametrize(("seed", "kind"), [(2, "buckets"), pytest.param(3, "pins", marks=pytest.mark.slow)])
def test_every_key_is_reachable_exactly_once(
    client: Client, s3: Any, monkeypatch: pytest.MonkeyPatch, seed: int, kind: str
) -> None:
    monkeypatch.setattr(folders, "MAX_PAGE", seed)
    monkeypatch.setattr(folders, "MIN_WINDOW", seed)
    rng, top, keys = random.Random(seed), f"keys{seed}", []
    if kind == "buckets":
        client.create_bucket(top)
        s3.put_object(Bucket=top, Key="marker/")
    for key in sorted({"/".join(rng.choices(WORDS, k=rng.randint(1, 3))) for _ in range(70)} - {""}):
        with contextlib.suppress(errors.UsageError):  # not a valid name of a pin
            if kind == "buckets":
                s3.put_object(Bucket=top, Key=key, Body=key.encode())
            else:
                client.store(io.BytesIO(key.encode()), name=f"{top}/{key}")
            keys.append(key.encode())
    listed = list(walk(find(client, None, f"{kind}/{top}")))
    assert len(dict(listed)) == len(listed) > 20
    assert sorted(read(node) for _, node in listed if isinstance(node, File)) == keys
    for path, node in listed:
        found = find(client, None, f"{kind}/{top}/".encode() + path)
        assert (type(found), read(found)) == (type(node), read(node)), path
    assert sorted(contents(find(client, None, f"versions/{kind}/{top}")).values()) == keys


def test_versions_are_named_by_date(client: Client, s3: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roots, "MAX_PAGE", 2)
    client.create_bucket("history", object_lock=True)
    for data in (b"first", b"", b"third"):
        for name in ("note", "notes", "s3://history/note", "s3://history/notes"):
            client.store(io.BytesIO(data), name=name)
    s3.delete_object(Bucket="history", Key="note")
    assert contents(find(client, "s3://history")) == {b"notes": b"third"}
    for path in ("versions/pins/note", "versions/buckets/history/note"):
        versions = contents(find(client, None, path))
        assert [versions[it] for it in sorted(versions)] == [b"first", b"", b"third"]
        assert all(re.fullmatch(rb"\d{4}-\d\d-\d\dT\d{6}\.\d{3}Z", it) for it in versions)


def test_pins_without_a_name_are_listed_by_cid(client: Client) -> None:
    client.store(io.BytesIO(b"named"), name="named")
    cid = client.store(io.BytesIO(b"nameless")).cid
    shown = contents(find(client, None, "cid"))
    assert shown[str(cid).encode()] == b"nameless"
    assert b"named" not in shown.values()


def test_sse_s3_is_decrypted_and_sse_c_hides_nothing(client: Client, s3: Any) -> None:
    client.create_bucket("vault")
    parts, name = [random.Random(it).randbytes(it) for it in (5 * 2**20 + 3, 70_001)], {"Bucket": "vault", "Key": "two"}
    name["UploadId"] = s3.create_multipart_upload(**name, ServerSideEncryption="AES256")["UploadId"]
    s3.complete_multipart_upload(**name, MultipartUpload={"Parts": [
        {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=data)["ETag"]}
        for number, data in enumerate(parts, 1)
    ]})
    s3.put_object(Bucket="vault", Key="empty", ServerSideEncryption="AES256")
    s3.put_object(Bucket="vault", Key="customer", Body=b"x", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    assert contents(find(client, "s3://vault")) == {b"empty": b"", b"two": b"".join(parts)}
    assert list(contents(find(client, None, "versions/buckets/vault")).values()) == [b"", b"".join(parts)]
    assert "SSE-C" in find(client, "s3://vault", "customer").reason


def import_block(client: Client, name: str, codec: int, block: bytes) -> None:
    cid = bytes([1, codec, 0x12, 32]) + hashlib.sha256(block).digest()
    header = cbor2.dumps({"roots": [cbor2.CBORTag(42, b"\0" + cid)], "version": 1})
    client.import_car(io.BytesIO(b"".join(bytes([len(it)]) + it for it in (header, cid + block))), name=name)


def test_content_of_other_programs(client: Client) -> None:
    files = ["dag-pb-leaves-v0", "trickle", "raw-type-leaves", "empty-file", "dup-blocks"]
    others = ["evil-names", "duplicate-names", "hamt-fanout-16", "no-tsize", "identity-link", "mode-mtime"]
    for name in files + others:
        client.import_car(VECTORS / f"{name}.car", name=f"cars/{name}")
    import_block(client, "cars/cbor", 0x71, b"\xa0")  # neither file nor directory
    import_block(client, "latin", 0x70, b"\x12\x0a\x0a\x05\x01\x55\x00\x01x\x12\x01\xe9\x0a\x02\x08\x01")
    assert contents(find(client, "latin")) == {b"\xe9": b"x"}
    assert read(find(client, "latin", b"\xe9")) == b"x"
    shown = dict(find(client, "cars").entries())
    assert shown.pop(b"cbor")
    assert len(shown) == len(files + others)
    for entry, node in shown.items():
        ref = f"cars/{entry.decode()}"
        if isinstance(node, Directory):
            assert len(dict(node.entries())) == client.stat(ref).entries, ref
            assert all(read(it) == read(find(client, ref, path)) for path, it in list(walk(node))[:10]), ref
        else:
            assert read(node) == b"".join(client.read(ref)), ref


@pytest.mark.parametrize("path", ["sub/small", "leaf", "large"])
def test_a_lying_node_is_noticed(client: Client, tree: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    cid = str(client.store(tree).cid)
    file, directory = find(client, cid, path), find(client, cid)
    request, stream = Calls.call, Calls.stream

    def flip(data: bytes) -> bytes:
        return bytes(data[:-1]) + bytes([data[-1] ^ 1])

    def flipped(parts: Any) -> Any:
        yield from map(flip, parts)
        return parts.end

    with monkeypatch.context() as patch:
        patch.setattr(Calls, "call", lambda *args, **kwargs: flip(request(*args, **kwargs)))
        patch.setattr(Calls, "stream", lambda *args, **kwargs: ResponseStream(flipped(stream(*args, **kwargs))))
        with pytest.raises(errors.Corrupt):
            read(file)
        with pytest.raises(errors.Corrupt):
            directory.lookup(b"sub")
    assert read(file) == (tree / path).read_bytes()
    assert isinstance(directory.lookup(b"sub"), Directory)


def test_entries_need_no_request_each(node: harness.Node, client: Client, tmp_path: Path) -> None:
    expected = {b"%04d" % it: b"%d" % it for it in range(400)}
    for name, data in expected.items():
        (tmp_path / name.decode()).write_bytes(data)
    client.store(tmp_path, name="many", preserve=True)
    client.create_bucket("crowd")
    client.store_objects(tmp_path, "s3://crowd/")
    for ref in ("many", "s3://crowd"):
        before = node.metric("p2pfs_requests_total")
        assert contents(find(client, ref)) == expected
        cold = find(client, ref)
        assert all(map(cold.lookup, expected))
        assert node.metric("p2pfs_requests_total") - before < 60, ref
    cold = find(client, "many")
    assert all(cold.lookup(it).neighbours is None for it in (b"0300", b"0100")), "a random reader loads no pages"
