"""The stored test data, and the check that every way of reading it gives the right bytes or a clear error."""

import hashlib
import http.client
import io
import random
from collections.abc import Callable
from pathlib import Path

from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import ACCESS, S3Client, S3Response, make_key
from p2pfs import Client, errors
from p2pfs.formats.redundancy import Coding
from p2pfs.s3_formats import encryption_config

VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LARGE, LEAF, SMALL = 1_200_000, 256 * 1024, 3000


class Unreadable(Exception):
    """A node responded with an error. A wrong response raises AssertionError instead."""


def s3_client(node: Node) -> S3Client:
    return S3Client([int(node.options["s3.listen"].rpartition(":")[2])])


class Content:
    """Pins and objects, written in two rounds. The older version of a data file is saved between the rounds."""

    def __init__(self, folder: Path, parity: str = "") -> None:
        self.parity = parity
        self._folder = folder
        self._rng = random.Random(28)
        self.pins: dict[str, bytes] = {}
        self.objects: dict[str, bytes] = {}
        """Keyed by BUCKET/KEY."""
        self.versions: dict[str, bytes] = {}
        """The versions of `history/stored-versioned`, by version ID."""
        self.garbage: set[str] = set()
        """File names of blocks that were removed or overwritten."""
        self.most_copies: dict[str, int] = {}
        """By file name, how many copies are wanted of the blocks that have no replicas."""
        self.targets: list[str] = []
        """File names of some live blocks of each kind."""

    def write_first(self, node: Node) -> None:
        make_key(node.control)
        s3 = s3_client(node)
        for bucket in ("plain", "history"):
            assert s3("PUT", f"/{bucket}").status == 200
        assert s3("PUT", "/history", VERSIONING, {"versioning": ""}).status == 200
        # Fill pages that the second round does not touch: after kill -9, the write-ahead log supersedes the others.
        with Client(str(node.control)) as client:
            for name in (f"stored-bulk-{number}-{'x' * 700}" for number in range(10)):
                self.pins[name] = self.objects[f"plain/{name}"] = data = self._rng.randbytes(100)
                client.store(io.BytesIO(data), name=name)
                assert s3("PUT", f"/plain/{name}", data).status == 200
        self._write(node, "first", "stored-removed")
        self._revoke(node, "first")

    def write_second(self, node: Node) -> None:
        gone = (self.pins.pop("stored-removed"), self.objects.pop("plain/stored-removed"))
        self.garbage = {_block_name(data) for data in (*gone, self.objects["plain/stored-changed"])}
        with Client(str(node.control)) as client:
            client.remove("stored-removed")
        assert s3_client(node)("DELETE", "/plain/stored-removed").status == 204
        self._write(node, "second", "stored-added")
        self._revoke(node, "second")
        self.targets += [_block_name(self.pins["stored-added"]), _block_name(self.objects["plain/stored-added"])]
        self.targets.append(_block_name(self.objects["plain/stored-second"][:LEAF]))

    def _write(self, node: Node, round: str, small_name: str) -> None:
        s3 = s3_client(node)
        tree = self._folder / f"tree-{round}"
        tree.mkdir()
        for number in range(4):
            self.pins[f"stored-tree-{round}/{number}"] = data = self._rng.randbytes(SMALL)
            (tree / str(number)).write_bytes(data)
        with Client(str(node.control)) as client:
            self.targets = [client.store(tree, name=f"stored-tree-{round}").cid.multihash[2:].hex()]
            for name, size in ((f"stored-{round}", LARGE), ("stored-changed", SMALL), (small_name, SMALL)):
                self.pins[name], self.objects[f"plain/{name}"] = (self._rng.randbytes(size) for _ in range(2))
                client.store(io.BytesIO(self.pins[name]), name=name)
                assert s3("PUT", f"/plain/{name}", self.objects[f"plain/{name}"]).status == 200
            if self.parity:
                self._write_coded(client, f"stored-coded-{round}")
            client.new_master_key(round)
        self.objects[f"plain/stored-encrypted-{round}"] = data = self._rng.randbytes(SMALL)
        encryption = {encryption_config.ALGORITHM: "aws:kms", encryption_config.KEY_ID: round}
        assert s3("PUT", f"/plain/stored-encrypted-{round}", data, headers=encryption).status == 200
        self.objects["history/stored-versioned"] = data = self._rng.randbytes(SMALL)
        self.versions[s3("PUT", "/history/stored-versioned", data).headers["x-amz-version-id"]] = data

    def _write_coded(self, client: Client, name: str) -> None:
        """Store a full stripe, and cut leaves with pieces in files and in packs.

        If a member fails one write, leaves get replicas at first, and a conversion may replace the map.
        """
        def final_coding() -> Coding | None:
            coding = next(Coding.parse(str(it.coding)) for it in client.pins() if it.name == name)
            return None if coding.is_pending else coding

        self.pins[name] = data = self._rng.randbytes(3 * LEAF + 70_000)
        stored = client.store(io.BytesIO(data), name=name, parity=self.parity)
        first_map = Coding.parse(str(stored.coding)).map
        if wait_until(final_coding, 90, "the leaves are in stripes").map != first_map and first_map:
            self.most_copies[first_map.multihash[2:].hex()] = 0
        stripes = (it.stripe for it in client.explain(stored.cid) if it.stripe)
        blocks = [block.cid.multihash[2:].hex() for it in stripes for block in it.blocks]
        self.most_copies |= {_block_name(data[at : at + LEAF]): 0 for at in range(0, len(data), LEAF)}
        self.most_copies |= dict.fromkeys(blocks, 1)
        self.targets += blocks

    def _revoke(self, node: Node, name: str) -> None:
        with Client(str(node.control)) as client:
            client.revoke(client.grant(name, self._folder / f"revoked-{name}", role="read", expires_s=86400).id)

    def read_all(self, node: Node, with_s3: bool) -> list[str]:
        """Read everything, and return the errors that the node gave. Raises AssertionError on a wrong response."""
        failures = []
        for read in (self._read_pins, self._read_objects, *([self._read_by_s3] if with_s3 else [])):
            try:
                read(node)
            except errors.NotFound as error:
                raise AssertionError(f"{node.name} says that something stored is not there: {error}") from None
            except errors.InternalError as error:
                raise AssertionError(f"{node.name} gives no clear error: {error}") from None
            except (errors.P2pfsError, Unreadable, OSError, http.client.HTTPException) as error:
                failures.append(f"{node.name}: {error!r}")
                if read == self._read_objects and isinstance(error, errors.Unready):
                    break  # S3 would wait just as long for a leader
        return failures

    def _read_pins(self, node: Node) -> None:
        with Client(str(node.control)) as client:
            names = {row.name for row in client.pins()}
            assert names == {name.partition("/")[0] for name in self.pins}, f"{node.name} lists the pins {names}"
            _compare(node, self.pins, lambda name: _read(client, name))
        try:
            with Client(node.address, tls_dir=self._folder / "revoked-second") as revoked:
                revoked.peers()
        except errors.P2pfsError:
            return
        raise AssertionError(f"{node.name} answers a revoked client")

    def _read_objects(self, node: Node) -> None:
        with Client(str(node.control)) as client:
            _compare(node, self.objects, lambda name: _read(client, f"s3://{name}"))
            assert [key.access_key for key in client.access_keys()] == [ACCESS], f"{node.name} has other access keys"

    def _read_by_s3(self, node: Node) -> None:
        s3 = s3_client(node)
        listed = _ok(s3("GET", "/plain", query={"list-type": "2"}))
        names = (f"plain/{key}" for key in listed.texts("}Key"))
        sizes = dict(zip(names, map(int, listed.texts("Size")), strict=True))
        assert sizes == {name: len(data) for name, data in self.objects.items() if name.startswith("plain/")}
        _compare(node, self.objects, lambda name: _ok(s3("GET", f"/{name}")).body)
        path = "/history/stored-versioned"
        _compare(node, self.versions, lambda id: _ok(s3("GET", path, query={"versionId": id})).body)


def _block_name(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _read(client: Client, ref: str) -> bytes:
    try:
        return b"".join(client.read(ref))
    except errors.NotFound as error:
        if "do not have it" not in str(error):
            raise
        raise Unreadable(str(error)) from None  # the name is known, and the message names the lost block


def _ok(response: S3Response) -> S3Response:
    if response.status >= 500:
        raise Unreadable(f"{response.outcome} {response.texts('Message')}")
    assert response.status == 200, f"S3 answers {response.status} {response.body[:400]!r}"
    return response


def _compare(node: Node, expected: dict[str, bytes], read: Callable[[str], bytes]) -> None:
    """Compare every item even after an error, so that a lost block cannot hide a wrong response."""
    failure = None
    for name, data in expected.items():
        try:
            is_equal = read(name) == data
            assert is_equal, f"{node.name} returns other bytes for {name}"
        except (Unreadable, errors.Unavailable, errors.Corrupt, http.client.IncompleteRead) as error:
            failure = error
    if failure:
        raise failure
