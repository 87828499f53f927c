"""Finds and recovers encrypted multipart objects whose rows lack the MAC of their parts (docs/internals/CIPHERS.md).

A version before 0.5 writes such a row when it copies a bound object or completes a bound upload. Tampering looks the
same, so readers refuse the object, and only an administrator gives it a new MAC.
"""

import contextlib
import functools
import hashlib
import itertools
import logging
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from p2pfs import errors, green
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.verbs import KeyRequest
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import VERSION_KINDS, Object, bucket_row_key, dump_value, object_of
from p2pfs.content.progress import keeping_alive
from p2pfs.content.reading.reader import Reader
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.crypt import part_binding
from p2pfs.formats.crypt.encrypted_content import Chunk, EncryptedContent, Stream
from p2pfs.formats.crypt.segments import HEADER_BYTES, ciphertext_size
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.problems import OBJECTS_FOLLOW, Advice, Problem
from p2pfs.ledger.bulk import scan_rows, submit
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MIN_VERSION, MIRRORED, Row, RowKey, Txn, value_of
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import Session, handles
from p2pfs.restore import verbs
from p2pfs.restore.ledger_merge import Scope
from p2pfs.restore.verbs import Rebound
from p2pfs.worker import Worker

log = logging.getLogger(__name__)
STEP_S, PAGE_PAUSE_S, RETRY_S = 2.0, 0.02, 60.0
PAGE_ROWS = 500
MAX_NAMED, MAX_REFUSED = 5, 100


@dataclass
class Bindings:
    """Reads the bindings in the parts of objects, and gives their rows a new MAC."""

    local: LocalStore
    ledger: ReplicatedLedger
    master_keys: MasterKeys
    reader: Reader

    @handles(verbs.KMS_REBIND)
    def rebind(self, session: Session, request: KeyRequest) -> Rebound:
        """Give the versions in a scope the MAC that they lack, if their content matches their ETag. Raises NotFound."""
        if not (scope := Scope.parse(request.name)).bucket:
            raise errors.UsageError("name the objects as s3://BUCKET/KEY, or with a prefix of their keys")
        with keeping_alive(session):
            return self._rebind_all(scope)

    def _rebind_all(self, scope: Scope) -> Rebound:
        self.ledger.proposer.refresh()
        if not self.ledger.raft_node.read(lambda it: it.row(bucket_row_key(scope.bucket))):
            raise errors.NotFound(f"there is no bucket {SCHEME}{scope.bucket}")
        bound, refused, reasons = 0, 0, []
        for row in filter(_may_lack_mac, self._rows(scope)):
            try:
                bound += self._rebind(row)
            except errors.P2pfsError as error:
                refused += 1
                reasons += [f"{_name(row.row_key)}: {error}"[:1200]] * (refused <= MAX_REFUSED)
        self.ledger.proposer.sync()
        return Rebound(bound, refused, reasons)

    def _rows(self, scope: Scope) -> Iterator[Row]:
        for kind in VERSION_KINDS:
            rows = scan_rows(self.ledger.raft_node, PAGE_ROWS, RowKey(kind, scope.bucket, scope.prefix, MIN_VERSION))
            yield from itertools.takewhile(lambda it: scope.includes(it.row_key), rows)

    def _rebind(self, row: Row) -> bool:
        obj = object_of(row)
        bindings = self.find_bindings(obj, _content(obj).streams()) | {part_binding.binding_of(obj.encryption)} - {""}
        if not bindings:
            return False
        if len(bindings) > 1:
            raise errors.Corrupt("its parts are from different uploads")
        (binding,) = bindings
        if is_managed(obj.encryption):
            content = _content(obj, self.master_keys.unwrap(obj.encryption))
            mac_key = part_binding.mac_key(content.key, binding)
        else:  # with SSE-C, the old version has left the upload's key for the MAC in the row
            content, mac_key = _content(obj), part_binding.stored_mac_key(obj.encryption)
        if self._etag(content) != obj.etag:
            raise errors.Corrupt("its parts do not match its ETag, so it is not what was uploaded")
        encryption = part_binding.with_mac(obj.encryption, binding, mac_key, obj.cid, content.runs)
        change = Txn(((row.row_key, dump_value(value_of(row) | {"seal": encryption})),), ((row.row_key, row.seq),))
        (outcome,) = submit(self.ledger.proposer, [change])
        if isinstance(outcome, RowKey):
            if outcome.kind == MIRRORED:
                raise errors.Refused("it belongs to a mirror; recover it at the source")
            raise errors.Refused("it was changed meanwhile; run the command again")
        log.warning("an administrator has given %r a new MAC of its parts", _name(row.row_key))
        return True

    def _etag(self, content: EncryptedContent) -> str:
        """Read all parts and return their ETag, which without a key is that of the ciphertext, as for SSE-C."""
        digests = []
        for stream in content.streams():
            md5 = hashlib.md5(usedforsecurity=False)
            with contextlib.ExitStack() as reads:
                read = functools.partial(self._read, reads, content.cid)
                stop = stream.start + stream.size
                for chunk in (
                    content.decrypt(read, stream.start, stop, self.local.run) if content.key else
                    read(stream.offset, ciphertext_size(stream.size))
                ):
                    self.local.run(md5.update, chunk)
            digests.append(md5.digest())
        return f"{hashlib.md5(b''.join(digests), usedforsecurity=False).hexdigest()}-{len(digests)}"

    def find_bindings(self, obj: Object, streams: Iterable[Stream]) -> set[str]:
        """Return the bindings in the headers of these streams."""
        found = set()
        for stream in streams:
            with contextlib.ExitStack() as reads:
                header = b"".join(map(bytes, self._read(reads, CID.parse(obj.cid), stream.offset, HEADER_BYTES)))
            found.add(part_binding.binding_in(header))
        return found - {""}

    def _read(self, reads: contextlib.ExitStack, cid: CID, offset: int, length: int) -> Iterator[Chunk]:
        return reads.enter_context(contextlib.closing(self.reader.stream(cid, offset, offset + length)))


class BindingWatcher(Worker):
    """On the leader, looks at each such object once after a start, and then at those that are written."""

    def __init__(self, bindings: Bindings) -> None:
        super().__init__("bindings")
        self._bindings = bindings
        self._generation: object = None
        self._seq = 0
        self._lost: dict[RowKey, Row] = {}
        self._unread: dict[RowKey, Row] = {}
        """The rows whose content could not be read yet."""
        self._retry_at = 0.0
        self._add_loop("scan", self._scan, STEP_S, [bindings.ledger.raft_node.changes])

    def problems(self) -> list[Problem]:
        """Name the objects."""
        if not (count := len(self._lost)):
            return []
        names = ", ".join(dict.fromkeys(_name(it)[:120] for it in itertools.islice(self._lost, MAX_NAMED)))
        return [Problem("degraded", (
            f"the MAC of their parts is missing from {count} of the encrypted objects and versions, which cannot be "
            "read. If a version before 0.5 copied or completed them, run `p2pfs-cli s3 kms rebind s3://BUCKET/KEY`; "
            f"otherwise someone has changed their rows{OBJECTS_FOLLOW}{names}{' and more' * (count > MAX_NAMED)}"
        ), (Advice("inspect"),))]

    def _scan(self) -> green.Pause:
        raft_node = self._bindings.ledger.raft_node
        if not raft_node.raft.is_leader and not self._lost:
            return green.Idle(STEP_S)
        if self._generation != raft_node.generation:
            self._generation, self._seq, self._lost, self._unread = raft_node.generation, 0, {}, {}
        up_to = raft_node.applied.seq
        with contextlib.suppress(errors.Unready):  # the ledger is being replaced
            seq, rows = self._seq, list[Row]()
            if seq < up_to:
                seq, rows = raft_node.read(functools.partial(_next_page, self._seq, up_to))
                self._lost, self._unread = self._unchanged(self._lost), self._unchanged(self._unread)
            if time.monotonic() >= self._retry_at:
                self._retry_at, rows = time.monotonic() + RETRY_S, [*self._unread.values(), *rows]
            for row in rows:
                self._examine(row)
            self._seq = seq
            return PAGE_PAUSE_S if seq < up_to else green.Idle(STEP_S, RETRY_S)
        return STEP_S

    def _unchanged(self, rows: dict[RowKey, Row]) -> dict[RowKey, Row]:
        now = self._bindings.ledger.raft_node.read(lambda it: it.rows_at(rows)) if rows else {}
        return {row_key: row for row_key, row in rows.items() if now.get(row_key) == row}

    def _examine(self, row: Row) -> None:
        """Each header costs a block, so read only two. A copy has the binding in all of them."""
        try:
            obj = object_of(row)
            content = _content(obj)
            ends = {next(content.streams(it)) for it in (0, content.size)}
            if "binding" in obj.encryption or self._bindings.find_bindings(obj, ends):
                self._lost[row.row_key] = row
            self._unread.pop(row.row_key, None)
        except errors.P2pfsError as error:  # the audit reports missing blocks
            log.debug("the parts of %r are examined later: %s", _name(row.row_key), error)
            self._unread[row.row_key] = row


def _next_page(after: int, up_to: int, reader: LedgerReader) -> tuple[int, list[Row]]:
    rows = reader.with_sealed_parts(after, up_to, PAGE_ROWS)
    return rows[-1].seq if len(rows) >= PAGE_ROWS else up_to, list(filter(_may_lack_mac, rows))


def _may_lack_mac(row: Row) -> bool:
    if row.row_key.kind not in VERSION_KINDS or '"seal"' not in (row.value or ""):
        return False
    obj = object_of(row)
    may_be_bound = "binding" in obj.encryption or (is_managed(obj.encryption) and bool(obj.parts))
    return may_be_bound and "mac" not in obj.encryption


def _content(obj: Object, key: bytes = b"") -> EncryptedContent:
    content = EncryptedContent.of(CID.parse(obj.cid), obj.parts or [obj.length], key)
    if (content.size, content.stored_size) != (obj.length, obj.size) or not all(count for _, count in content.runs):
        raise errors.Corrupt("the sizes in its row disagree")
    return content


def _name(row_key: RowKey) -> str:
    return f"{SCHEME}{row_key.bucket}/{row_key.key}"
