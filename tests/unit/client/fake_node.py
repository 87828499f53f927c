"""An in-memory node that serves docs/internals/PROTOCOL.md from threads over a Unix socket or TLS."""

import array
import contextlib
import copy
import fnmatch
import hashlib
import json
import os
import random
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import dagpb, unixfs
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.pins.delta_verbs import Asked, PreviousQuery
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.hello import Hello
from p2pfs.version import VERSION
from tests.unit.client import fake_maintenance

WAIT_S = 60.0


class Symlink(NamedTuple):
    """A symbolic link in a stored tree."""

    target: bytes
    attributes: bytes = b""


class PreservedFile(bytes):
    """A file whose block has a mode or a time."""

    attributes = b""


class PreservedDirectory(dict[bytes, Any]):
    """A directory whose block has a mode or a time."""

    attributes = b""


class LinkedDirectory(dict[bytes, Any]):
    """A directory that is given by the links of its block."""

    def __init__(self, links: list[dagpb.PBLink]) -> None:
        self.links = links


FakeTree = bytes | Symlink | dict[bytes, Any]


def block_of(tree: FakeTree) -> bytes:
    """Return the one block of a file, link or directory. Names are neither checked nor sorted."""
    attributes = getattr(tree, "attributes", b"")
    if isinstance(tree, bytes):
        return dagpb.encode([], unixfs.encode_inline_file(tree) + attributes) if attributes else tree
    if isinstance(tree, Symlink):
        return dagpb.encode([], unixfs.encode_symlink(tree.target) + attributes)
    links = tree.links if isinstance(tree, LinkedDirectory) else [link_to(it, name) for name, it in tree.items()]
    return dagpb.encode(links, unixfs.DIRECTORY_DATA + attributes)


def link_to(tree: FakeTree, name: bytes) -> dagpb.PBLink:
    """Return a directory's link to an entry."""
    return CID.parse(fake_cid(tree)).encode(), name, size_of(tree) or 0


def fake_cid(tree: FakeTree) -> str:
    """Return the CID of `block_of`. It need not be the CID that a real node would compute."""
    return str(CID(RAW if type(tree) is bytes else DAG_PB, multihash(SHA2_256, block_of(tree))))


def text(name: bytes) -> str:
    """Decode a name as it appears in JSON."""
    return name.decode("utf-8", "surrogateescape")


def size_of(tree: FakeTree) -> int | None:
    """Return the size that LIST and STAT report."""
    return None if isinstance(tree, dict) else len(tree if isinstance(tree, bytes) else tree.target)


def type_of(tree: FakeTree) -> str:
    """Return the type that LIST and STAT report."""
    return "directory" if isinstance(tree, dict) else "symlink" if isinstance(tree, Symlink) else "file"


class ClientClosed(Exception):
    """The client closed the connection."""


class FileDropped(ClientClosed):
    """The client abandoned a file that it had started to send."""


class FakeConnection:
    """The node's side of one connection."""

    def __init__(self, node: FakeNode, sock: socket.socket) -> None:
        self.node = node
        self.sock = sock
        self.stored_bytes = 0
        self._buffer = b""
        self._fds: list[int] = []

    def _fill_buffer(self) -> None:
        if isinstance(self.sock, ssl.SSLSocket):
            data, ancillary = self.sock.recv(65536), []
        else:
            data, ancillary, _, _ = self.sock.recvmsg(65536, socket.CMSG_SPACE(4 * 16))
        for level, kind, payload in ancillary:
            assert (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS)
            fds = array.array("i")
            fds.frombytes(payload)
            self._fds += fds
        if not data:
            raise ClientClosed
        self._buffer += data

    def line(self) -> bytes:
        while b"\n" not in self._buffer:
            self._fill_buffer()
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line + b"\n"

    def body(self, length: int) -> bytes:
        while len(self._buffer) < length:
            self._fill_buffer()
        body, self._buffer = self._buffer[:length], self._buffer[length:]
        return body

    def record(self) -> wire.Line:
        """Return the next record, skipping LIVE records and keepalives."""
        while True:
            line = wire.parse_record(self.line())
            self.node.records.append(line.verb.name)
            if line.verb.name == "LIVE":
                continue
            if line.verb.name == "PART" and not line.length:
                self.node.alive.set()
                continue
            return line

    def fd(self) -> int:
        return self._fds.pop(0)

    def part(self, value: Any) -> None:
        body = value if isinstance(value, bytes) else json.dumps(value).encode() + b"\n"
        self.sock.sendall(wire.format_part(len(body)) + body)

    def ok(self, value: Any = None) -> None:
        body = b"" if value is None else value if isinstance(value, bytes) else json.dumps(value).encode()
        self.sock.sendall(wire.format_ok(len(body)) + body)

    def close(self) -> None:
        for fd in self._fds:
            os.close(fd)
        self.sock.close()


class FakeNode:
    """A fake node, started with `with`. `address` is its control socket, or HOST:PORT if it has a TLS context."""

    def __init__(self, folder: Path, context: ssl.SSLContext | None = None) -> None:
        self.address = str(folder / "control.sock")
        self._context = context
        self.trees: dict[str, FakeTree] = {}
        """Stored trees by CID."""
        self.pinned: dict[str, str] = {}
        """Name to CID, oldest first."""
        self.requests: list[tuple[str, ...]] = []
        self.records: list[str] = []
        self.options: dict[str, Any] = {}
        self.removed: list[tuple[str, str]] = []
        """The (name, CID) of removed pins, oldest first."""
        self.status: dict[str, Any] = copy.deepcopy(fake_maintenance.STATUS | fake_maintenance.AUDIT_STATUS)
        self.responses = copy.deepcopy(fake_maintenance.RESPONSES)
        """The final responses of the maintenance and access verbs."""
        self.hooks: dict[str, Callable[[FakeConnection, wire.Line], None]] = {}
        """Handlers that replace the default ones, by verb."""
        self.alive = threading.Event()
        self.release = threading.Event()
        """Set by a test to release a hook that simulates a hang."""
        self.connections = 0
        self.refuse_store_after: int | None = None
        """A STORE fails with NoSpace after this many bytes."""
        self.fetch_limit: int | None = None
        """Bytes that one FETCH writes before it fails."""
        self.kept_bytes = 0
        self.total_bytes = 100
        """The total block size that STAT reports for any REF."""
        self._conns: list[FakeConnection] = []
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> FakeNode:
        if self._context is None:
            self._listener = socket.socket(socket.AF_UNIX)
            self._listener.bind(self.address)
        else:
            self._listener = socket.socket()
            self._listener.bind(("127.0.0.1", 0))
            self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._listener.listen(16)
        self._thread(self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()
        self._listener.close()
        for thread in self._threads:
            thread.join(WAIT_S)
            assert not thread.is_alive()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.address)

    def crash(self) -> None:
        """Refuse new connections, and close the others."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self.hang_up()

    def hang_up(self) -> None:
        """Close every connection, as a stopping node does."""
        for conn in self._conns:
            with contextlib.suppress(OSError):
                conn.sock.shutdown(socket.SHUT_RDWR)

    def put(self, tree: FakeTree, name: str | None = None) -> str:
        """Add a tree, pin it if `name` is given, and return its CID."""
        cid = fake_cid(tree)
        self.trees[cid] = tree
        if isinstance(tree, dict):
            for child in tree.values():
                self.put(child)
        if name is not None:
            self.pinned[name] = cid
        return cid

    def put_directory(self, links: list[dagpb.PBLink]) -> str:
        """Add a directory with exactly these links, which may be false, and return its CID."""
        tree = LinkedDirectory(links)
        self.trees[fake_cid(tree)] = tree
        return fake_cid(tree)

    def _thread(self, target: Callable[..., None], *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            if self._context is not None:
                try:
                    sock = self._context.wrap_socket(sock, server_side=True)
                except OSError:  # the client has refused the certificate
                    continue
            self.connections += 1
            conn = FakeConnection(self, sock)
            self._conns.append(conn)
            self._thread(self._serve, conn)

    def _serve(self, conn: FakeConnection) -> None:
        try:
            while True:
                line = wire.parse_request(conn.line())
                if line.verb.name not in ("LOOKUP", "NOTES", "PREVIOUS", "MISSING"):
                    self.requests.append((line.verb.name, *map(str, line.args)))
                handler = self.hooks.get(line.verb.name) or getattr(self, "_" + line.verb.name.lower())
                try:
                    handler(conn, line)
                except errors.P2pfsError as error:
                    conn.sock.sendall(wire.format_error(error))
                    if error.is_fatal or line.verb.streams_in:
                        return
        except (ClientClosed, OSError):
            pass
        finally:
            conn.close()

    # --- verbs ---------------------------------------------------------------------------------------

    def resolve(self, ref: str) -> tuple[str, FakeTree]:
        head, *rest = ref.removeprefix("ipfs://").removeprefix("p2pfs://").split("/")
        cid = self.pinned.get(ref) or self.pinned.get(head, head)
        if ref in self.pinned:
            rest = []
        tree = self.trees.get(cid)
        for name in rest:
            tree = tree.get(name.encode()) if isinstance(tree, dict) else None
        if tree is None:
            raise errors.NotFound(f"nobody of 3 members that were asked has {ref}")
        return fake_cid(tree), tree

    def _file(self, ref: str) -> tuple[str, bytes]:
        cid, tree = self.resolve(ref)
        if not isinstance(tree, bytes):
            raise errors.UsageError(f"{ref} is a {type_of(tree)}")
        return cid, tree

    def _block(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok(block_of(self.resolve(str(line.args[0]))[1]))

    def _lookup(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        raise errors.NotFound("no pin lies above that")

    def _notes(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok({"cid": self.resolve(line.args[0])[0], "path": [], "notes": ["complete"]})

    def _previous(self, conn: FakeConnection, line: wire.Line) -> None:
        """No name has a version to compare with."""
        query = wire.decode_body(PreviousQuery, conn.body(line.length))
        chunker = query.chunker or query.default_chunker or "fixed-1MiB"
        conn.ok({"cid": None, "chunker": chunker, "hash": query.hash or "sha2-256"})

    def _missing(self, conn: FakeConnection, line: wire.Line) -> None:
        """It claims to lack every block, and so gets every store whole."""
        asked = wire.decode_body(Asked, conn.body(line.length))
        conn.ok({"numbers": list(range(len(asked.cids)))})

    def _hello(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok(wire.encode_body(Hello("n", "0" * 16, 0, "fake", release=VERSION)))

    def _store(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        conn.stored_bytes = 0
        tree = self._node(conn, conn.record())
        if self.options.pop("notes", False):
            conn.body(conn.record().length)
            self.records.pop()
        cid = self.put(tree) if self.options.get("dry_run") else self.put(tree, self.options.get("name", ""))
        conn.ok({
            "cid": cid, "name": self.options.get("name", ""), "size": conn.stored_bytes,
            "sha256": hashlib.sha256(tree).hexdigest() if isinstance(tree, bytes) else None, "blocks": 3,
            "new_blocks": 2, "new_bytes": 100, "replicas": 2, "nodes": ["a", "b"], "of a later version": 1,
        })

    def _node(self, conn: FakeConnection, record: wire.Line) -> FakeTree:
        kind = record.verb.name
        if kind == "LINK":
            return Symlink(conn.body(record.length))
        if kind == "FD":
            return self._descriptor(conn)
        if kind in ("FILE", "SMALL"):
            data = conn.body(record.length) if kind == "SMALL" else b"".join(self._parts(conn))
            # A real node reports progress on a timer. One report per small file would fill a socket that nobody reads.
            self._advance(conn, len(data), report_progress=kind == "FILE")
            return data
        assert kind == "DIR", kind
        entries: dict[bytes, Any] = {}
        while (record := conn.record()).verb.name != "END":
            with contextlib.suppress(FileDropped):
                entries[record.args[0]] = self._node(conn, record)
        self._advance(conn, 0)
        return entries

    def _descriptor(self, conn: FakeConnection) -> bytes:
        with open(conn.fd(), "rb") as file:
            size = os.fstat(file.fileno()).st_size
            data = os.pread(file.fileno(), size, 0)
        self._advance(conn, len(data))
        return data

    def _parts(self, conn: FakeConnection) -> Iterator[bytes]:
        while (record := conn.record()).verb.name != "END":
            if record.verb.name == "DROP":
                raise FileDropped
            assert record.verb.name == "PART"
            yield conn.body(record.length)
            if self.refuse_store_after is not None:
                self._advance(conn, record.length)

    def _advance(self, conn: FakeConnection, count: int, report_progress: bool = True) -> None:
        conn.stored_bytes += count
        if self.refuse_store_after is not None and conn.stored_bytes > self.refuse_store_after:
            raise errors.NoSpace("max_size leaves no room")
        if report_progress:
            conn.part({"bytes": conn.stored_bytes, "new_bytes": conn.stored_bytes})

    def _read(self, conn: FakeConnection, line: wire.Line) -> None:
        ref, offset, length = line.args
        cid, data = self._file(ref)
        selected = data[offset:] if length is None else data[offset : offset + length]
        for start in range(0, len(selected), wire.MAX_PART):
            conn.part(selected[start : start + wire.MAX_PART])
        conn.ok({"cid": cid, "size": len(data), "sent": len(selected)})

    def _raw(self, cid: CID) -> bytes:
        """READS names every block as a raw one."""
        branch = self.trees.get(str(CID(DAG_PB, cid.multihash)))
        return self._file(str(cid))[1] if branch is None else block_of(branch)

    def _reads(self, conn: FakeConnection, line: wire.Line) -> None:
        cids = block_batch.unpack_cids(conn.body(line.length), block_batch.MAX_BLOCKS_PER_BATCH)
        files = {cid: self._raw(cid) for cid in cids}
        conn.ok(block_batch.pack((cid, data) for cid, data in files.items() if len(data) <= wire.MAX_SMALL))

    def _fetch(self, conn: FakeConnection, line: wire.Line) -> None:
        fd = conn.fd()
        try:
            cid, data = self._file(line.args[0])
            existing = os.pread(fd, len(data), 0)
            self.kept_bytes = sum(1 for ours, theirs in zip(data, existing, strict=False) if ours == theirs)
            os.ftruncate(fd, len(data))
            os.pwrite(fd, data[: self.fetch_limit], 0)
            conn.part({"bytes": len(data), "size": len(data)})
            if self.fetch_limit is not None:
                raise errors.Unreachable("the last holder went away")
        finally:
            os.close(fd)
        conn.ok({"cid": cid, "size": len(data), "kept_bytes": self.kept_bytes})

    def _list(self, conn: FakeConnection, line: wire.Line) -> None:
        _, tree = self.resolve(line.args[0])
        if not isinstance(tree, dict):
            raise errors.UsageError("no directory")
        for name, child in tree.items():
            conn.part({"name": text(name), "cid": fake_cid(child), "type": type_of(child), "size": size_of(child)})
        conn.ok()

    def _pins(self, conn: FakeConnection, line: wire.Line) -> None:
        for row in self._rows():
            conn.part(row)
        conn.ok()

    def _page(self, conn: FakeConnection, line: wire.Line) -> None:
        request = json.loads(conn.body(line.length))
        if "begins" in request:
            conn.ok({"names": sorted(it for it in self.pinned if it.startswith(request["begins"])), "next": None})
            return
        pattern, ref = request.get("pattern") or "*", request.get("ref")
        more: dict[str, Any] = {"versions": 1, "until": 1700086400} if request.get("removed") else {"versions": 1}
        rows = [
            {**row, **more} for row in self._rows(self.removed if request.get("removed") else [*self.pinned.items()])
            if fnmatch.fnmatchcase(row["name"], pattern) and ref in (None, row["name"], row["cid"])
        ]
        if ref is not None and not rows:
            raise errors.NotFound(f"no pin was removed that {ref} means")
        conn.ok({"pins": rows, "next": None})

    def _rows(self, pins: list[tuple[str, str]] | None = None) -> Iterator[dict[str, Any]]:
        for name, cid in reversed([*self.pinned.items()] if pins is None else pins):
            yield {
                "cid": cid, "name": name, "size": size_of(self.trees[cid]) or 0, "sha256": None, "replicas": 2,
                "blocks": 3, "created": 1700000000,
            }

    def _stat(self, conn: FakeConnection, line: wire.Line) -> None:
        cid, tree = self.resolve(line.args[0])
        conn.ok({
            "cid": cid, "type": type_of(tree), "size": size_of(tree), "blocks": 3, "bytes": self.total_bytes,
            "entries": len(tree) if isinstance(tree, dict) else None,
            "target": text(tree.target) if isinstance(tree, Symlink) else None, "sha256": None,
            "pins": [name for name, pinned in reversed(self.pinned.items()) if pinned == cid],
        })

    def _explain(self, conn: FakeConnection, line: wire.Line) -> None:
        cid, _ = self.resolve(line.args[0])
        conn.part({"cid": cid, "kind": "leaf", "bytes": 5, "owners": ["a", "b"], "holders": ["a"], "missing": 1})
        conn.ok({
            "cid": cid, "blocks": 1, "bytes": 5, "wanted": 2, "fewest": 1, "below_wanted": 1, "lost": 0, "asked": 3,
            "unreachable": ["b"], "advice": "bring back b",
        })

    def _unpin(self, conn: FakeConnection, line: wire.Line) -> None:
        cid, _ = self.resolve(line.args[0])
        names = [name for name, pinned in self.pinned.items() if line.args[0] == name or pinned == cid]
        for name in names:
            self.removed.append((name, self.pinned.pop(name)))
        conn.ok({"removed": [{"cid": cid, "name": name} for name in names]})

    def _restore(self, conn: FakeConnection, line: wire.Line) -> None:
        matches = [(name, cid) for name, cid in self.removed if line.args[0] in (name, cid)]
        if not matches:
            raise errors.NotFound(f"no pin was removed that {line.args[0]} means")
        for name, cid in matches:
            self.removed.remove((name, cid))
            self.pinned[name] = cid
        conn.ok({"restored": [{"cid": cid, "name": name} for name, cid in matches]})

    def _import(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        data = b"".join(self._parts(conn))
        cid = self.put(data, "imported")
        conn.ok({
            "roots": [{"cid": cid, "name": "imported", "size": len(data), "type": "file", "pinned": True}],
            "blocks": 1, "new_blocks": 1, "new_bytes": len(data), "replicas": 1,
        })

    def _export(self, conn: FakeConnection, line: wire.Line) -> None:
        cid, data = self._file(line.args[0])
        conn.part(b"CAR of ")
        for start in range(0, len(data), wire.MAX_PART):
            conn.part(data[start : start + wire.MAX_PART])
        conn.ok({"cid": cid, "blocks": 1})

    def _peers(self, conn: FakeConnection, line: wire.Line) -> None:
        for name in ("a", "b"):
            conn.part({
                "name": name, "id": name * 32, "address": "127.0.0.1:4640", "state": "alive", "self": name == "a",
                "zone": "", "capacity": 1, "used": 12345, "incarnation": 3, "version": "0.1.0",
                "last_seen": 1700000000.5, "rtt_ms": None if name == "a" else 0.3, "clock_ahead_s": 0.0, "error": "",
            })
        conn.ok()

    def _status(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok(self.status)

    def _maintenance(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        verb = line.verb.name
        if line.verb.name in ("AUDIT", "SCRUB") and not self.options.get("wait"):
            conn.ok(self.responses[verb] | ({"is_done": False} if "is_done" in self.responses[verb] else {}))
            return
        for step in fake_maintenance.STEPS[verb]:
            conn.part(step)
        conn.ok(self.responses[verb] | {name: value for name, value in self.options.items() if name == "dry_run"})

    _audit = _scrub = _gc = _drain = _canstop = _raise = _maintenance

    def _revoke(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok(self.responses["REVOKE"])

    def _grant(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        conn.ok(self.responses["GRANT"] | {name: self.options[name] for name in ("name", "role")})

    def _invite(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        conn.ok(self.responses["INVITE"])

    def _token(self, conn: FakeConnection, line: wire.Line) -> None:
        self.options = json.loads(conn.body(line.length))
        conn.ok(self.responses["TOKEN"] | {"role": self.options["role"]})

    def _impact(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        conn.ok({"warnings": [], "since": None, "files": [], "file_count": 0})

    def _forget(self, conn: FakeConnection, line: wire.Line) -> None:
        conn.ok(self.responses["FORGET"])


def random_bytes(size: int) -> bytes:
    """Return pseudo-random bytes that depend only on the size."""
    return random.Random(size).randbytes(size)


def read_tree(path: bytes) -> Any:
    """Read a tree from disk into the representation that FakeNode uses."""
    if os.path.islink(path):
        return Symlink(os.readlink(path))
    if os.path.isdir(path):
        return {name: read_tree(os.path.join(path, name)) for name in os.listdir(path)}
    return Path(os.fsdecode(path)).read_bytes()
