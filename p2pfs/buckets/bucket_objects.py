"""Finds, lists, writes and removes the objects of buckets on the node, by the rules of `transactions.py`."""

import contextlib
import json
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import methodcaller
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.buckets import encryption, transactions
from p2pfs.buckets.fair_commits import Turns
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.object_keys import content_of
from p2pfs.buckets.names import is_bucket_name, is_utf8, version_name
from p2pfs.buckets.rows import (
    BUCKET,
    OBJECT,
    VERSION,
    BucketInfo,
    Object,
    WireRow,
    bucket_of,
    bucket_row_key,
    object_of,
)
from p2pfs.buckets.transactions import ALL_VERSIONS, Change, KeyState
from p2pfs.buckets.verbs import Bucket, ListedObject, ObjectVersion
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.bulk import batches, scan_rows
from p2pfs.ledger.proposer import Proposer, check_outcome
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import ABSENT, MAX_VALUE_BYTES, MIN_VERSION, NEWCOMER, Origin, Row, RowKey, prefix_end
from p2pfs.ledger.storage.reader import LedgerReader

PAGE = 1000
KEY_PAGE = 100


class Put(NamedTuple):
    """A new version of a key. See `buckets.uploads.SmallPut` for the other fields."""

    bucket: str
    new: Object
    bucket_seq: int
    replaces: int | None = None
    origin: Origin | None = None

    @property
    def row_key(self) -> RowKey:
        """The key of the current version's row."""
        return self.new.row_key(self.bucket)


class Objects:
    """Access to buckets. Reads see every acknowledged write, and raise Unready if this node cannot guarantee that."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, stamp_ms: Callable[[], int]) -> None:
        """`stamp_ms` returns the time to record in rows."""
        self._raft_node = raft_node
        self._proposer = proposer
        self._stamp_ms = stamp_ms
        self._scan = partial(scan_rows, raft_node, PAGE)
        self._scan_key = partial(scan_rows, raft_node, KEY_PAGE)
        self.turns = Turns(time.monotonic, green.sleep, green.Event, random.SystemRandom().random)

    def has_bucket(self, name: str) -> bool:
        """Return whether the bucket exists in the local ledger. Always true after a loss of metadata, since it may."""
        return bool(self._proposer.loss_reason) or self._row(bucket_row_key(name)) is not None

    def has_object(self, name: str, key: str) -> bool:
        """Return whether the local ledger has this object. Never raises, since pins do not depend on the ledger."""
        with contextlib.suppress(errors.P2pfsError):
            if key and is_bucket_name(name) and self._raft_node.cached_rows([bucket := bucket_row_key(name)])[bucket]:
                return self._row(RowKey(OBJECT, name, key)) is not None
        return False

    def encrypts(self, name: str) -> bool:
        """Return whether the local ledger has this bucket, with default encryption."""
        row = self._row(bucket_row_key(name))
        return row is not None and bucket_of(row).requires_encryption

    def bucket(self, name: str) -> BucketInfo:
        """Return the bucket's settings. Raises NotFound."""
        self._proposer.refresh()
        row = self._row(bucket_row_key(name))
        if row is None:
            raise errors.NotFound(f"there is no bucket {name[:63]!r}")
        return bucket_of(row)

    def find(self, name: str, key: str) -> Row | None:
        """Return an object's current version, or None. Raises NotFound if the bucket does not exist."""
        self.bucket(name)
        return self._row(RowKey(OBJECT, name, key))

    def find_version(self, name: str, key: str, id: int) -> Row | None:
        """Like `find` for the version with this ID, which may be the current one. A delete marker gives None."""
        self.bucket(name)
        row = next(iter(self._read_versions(name, key, id + 1, 1, key + "\0")), None)
        return row if row is not None and (found := object_of(row)).id == id and found.cid else None

    def buckets(self) -> Iterator[Bucket]:
        """Yield all buckets in name order, with their usage."""
        self._proposer.refresh()
        for row in self._scan(RowKey(BUCKET)):
            name = row.row_key.key
            current, older = (self._raft_node.read(methodcaller("usage", kind, name)) for kind in (OBJECT, VERSION))
            yield Bucket(name, current.rows, current.bytes + older.bytes, bucket_of(row).at / 1000)

    def list_objects(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Yield the objects with a key prefix, in byte order of their keys. Raises NotFound."""
        self.bucket(name)
        yield from self._scan(RowKey(OBJECT, name, prefix, MIN_VERSION), prefix_end(prefix))

    def list_versions(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Like `list_objects`, with each key's older versions and delete markers, newest first."""
        self.bucket(name)
        key, before = prefix, ALL_VERSIONS
        while page := self._read_versions(name, key, before, PAGE, prefix_end(prefix)):
            yield from page
            key, before = page[-1].row_key.key, object_of(page[-1]).id

    def _read_versions(self, name: str, key: str, before: int, limit: int, until: str | None) -> list[Row]:
        def read(reader: LedgerReader) -> list[Row]:
            with reader.read_transaction():
                page = read_versions(reader.wire_after, name, key, before, limit, until)
            return [Row(RowKey(*row[:4]), *row[4:6]) for row in page]

        return self._raft_node.read(read)

    def _row(self, row_key: RowKey) -> Row | None:
        if not is_utf8(row_key.bucket + row_key.key):
            return None
        return self._raft_node.read(lambda it: it.row(row_key))

    # --- changes -------------------------------------------------------------------------------------

    def put(self, name: str, objects: Iterable[Object], check: Callable[[], object] = bool) -> None:
        """Make each the current version of its key, unless its `write_id` is there already. Raises NotFound, Refused.

        Each has a transaction of its own. `check` may raise, between the reading of a key and its transaction.
        """
        def decide(new: Object, state: KeyState) -> Change:
            check()
            if state.has_write(new.write_id):
                return Change(transactions.NO_CHANGE, None)
            return transactions.put(state, new.replace(at=self._stamp_ms()))

        def put_in_turn(new: Object) -> None:
            self._change(name, new.key, partial(decide, new))

        bucket_seq, now_ms = self.bucket(name).seq, self._stamp_ms()
        puts = [Put(name, new.replace(at=now_ms), bucket_seq) for new in objects]
        outcomes = self.try_puts(puts, check)
        for outcome in outcomes:
            if isinstance(outcome, errors.P2pfsError):
                raise outcome
        unwritten = [put.new for put, outcome in zip(puts, outcomes, strict=True) if outcome is None]
        green.run_all("objects", [partial(put_in_turn, new) for new in unwritten])

    def try_puts(
        self, puts: Sequence[Put], check: Callable[[], object] = bool
    ) -> list[Object | errors.P2pfsError | None]:
        """Try each put once, in shared rounds of Raft. Return the version that it has written, or its error.

        None means a conflict or a refusal. Its caller then takes its turn at the key, and so learns the reason.
        """
        planned = self._plan(puts)
        check()
        changes = [change.txn._replace(turn=NEWCOMER, origin=puts[index].origin) for index, change in planned.items()]
        outcomes = (outcome for batch in batches(changes) for outcome in self._proposer.commit_all(batch))
        results: list[Object | errors.P2pfsError | None] = [None] * len(puts)
        for (index, change), outcome in zip(planned.items(), outcomes, strict=True):
            try:
                check_outcome(outcome)
            except (errors.NoSpace, errors.ReadOnly) as error:
                results[index] = error
            else:
                results[index] = None if isinstance(outcome, RowKey) else change.version
        return results

    def _plan(self, puts: Sequence[Put]) -> dict[int, Change]:
        """Return the changes of the puts that may succeed, by index. Most need no look at their keys."""
        rows = self._raft_node.cached_rows([bucket_row_key(name) for name in {put.bucket for put in puts}])
        buckets = {row_key.key: bucket_of(row) for row_key, row in rows.items() if row is not None}
        planned: dict[int, Change] = {}
        to_read: dict[int, Put] = {}
        for index, put in enumerate(puts):
            if (bucket := buckets.get(put.bucket)) is None or bucket.seq != put.bucket_seq:
                continue
            if put.replaces is None and (change := transactions.put_unread(bucket, put.new)):
                planned[index] = change
            else:
                to_read[index] = put
        if to_read:
            self._proposer.refresh()
            current = self._raft_node.read(methodcaller("rows_at", [put.row_key for put in to_read.values()]))
            for index, put in to_read.items():
                if change := self._plan_over(current.get(put.row_key), buckets[put.bucket], put):
                    planned[index] = change
        return {
            index: change for index, change in planned.items()
            if all(len(value or "") <= MAX_VALUE_BYTES for _, value in change.txn.rows)
        }

    def _plan_over(self, current: Row | None, bucket: BucketInfo, put: Put) -> Change | None:
        if put.replaces not in (None, ABSENT if current is None else current.seq):
            return None
        state = KeyState.of_rows(bucket, put.new.key, current, self._scan_key)
        if state.has_write(put.new.write_id):
            return None
        try:
            return transactions.put(state, put.new.replace(at=max(put.new.at, self._stamp_ms())))
        except (transactions.NoObjectLock, transactions.NotEncrypted):
            return None

    def remove(self, name: str, key: str) -> None:
        """Remove a key, or add a delete marker if the bucket is versioned. Raises NotFound, Refused."""
        def decide(state: KeyState) -> Change:
            if state.current is None:
                raise errors.NotFound(f"there is no {key[:200]!r} in the bucket {name}")
            return transactions.delete(state, self._stamp_ms())

        self._change(name, key, decide)

    def _change(self, name: str, key: str, decide: Callable[[KeyState], Change]) -> None:
        def plan() -> Change:
            return decide(KeyState.of_rows(self.bucket(name), key, self._row(row_key), self._scan_key))

        self.turns.commit(row_key := RowKey(OBJECT, name, key), plan, self._proposer.commit)


# --- listed objects ------------------------------------------------------------------------------------
# Describes objects for the listings of clients.

def listed_objects(keys: MasterKeys, rows: Iterable[Row], with_keys: bool) -> Iterator[ListedObject]:
    """Describe each version. `with_keys` adds what is needed to decrypt it, or the error."""
    last_key = None
    unavailable: dict[str, str] = {}
    for row in rows:
        obj = object_of(row)
        version = ObjectVersion(
            obj.key, CID.parse(obj.cid) if obj.cid else None, obj.length, obj.at / 1000, obj.version_id,
            obj.key != last_key, bool(obj.encryption), is_private=obj.is_private,
        )
        if obj.encryption:
            ref = version_name(row.row_key.bucket, obj.key, obj.id)
            version = version._replace(encryption=encryption.mode(obj.encryption), ref=ref)
        needs_key = with_keys and encryption.is_managed(obj.encryption)
        yield _with_key(keys, version, obj, unavailable) if needs_key else ListedObject(version)
        last_key = obj.key


def _with_key(keys: MasterKeys, version: ObjectVersion, obj: Object, unavailable: dict[str, str]) -> ListedObject:
    """`unavailable` collects the errors by master key, so that the members are asked only once for each."""
    master = str(obj.encryption.get("master"))
    if master not in unavailable:
        try:
            return ListedObject(version, content_of(keys, obj).to_wire())
        except errors.Corrupt as error:
            return ListedObject(version, error=str(error))
        except errors.Unready as error:
            unavailable[master] = str(error)
    return ListedObject(version, error=unavailable[master])


# --- versions ------------------------------------------------------------------------------------------
# Reads the versions of a bucket's keys as one sequence, although they are rows of two kinds.

RowsAfter = Callable[[RowKey, int, str | None], Sequence[Sequence[Any]]]
"""`read(after, limit, until)` returns the next rows of a kind and bucket in wire format, up to the key `until`."""


def read_versions(read: RowsAfter, bucket: str, key: str, before: int, limit: int, until: str | None) -> list[WireRow]:
    """Return `limit` versions, by key and newest first: those of `key` with an ID below `before`, then later keys'.

    Each row has one more field, which says whether it is its key's latest. `read` should see one snapshot, or it may
    miss a version that moves between the kinds, or see it twice.
    """
    current = read(RowKey(OBJECT, bucket, key, MIN_VERSION), limit + 1, until)
    older = read(RowKey(VERSION, bucket, key, -before), limit, until)
    if current and current[0][2] == key:
        has_latest = json.loads(current[0][5]).get("id", 0) < before
        current = current if has_latest else current[1:]
    else:
        has_latest = all(-row[3] < before for row in read(RowKey(VERSION, bucket, key, MIN_VERSION), 1, key + "\0"))
    page, previous = list[WireRow](), None if has_latest else key
    for row in sorted([*current, *older], key=lambda row: row[2])[:limit]:  # the sort is stable
        page.append([*row, row[2] != previous])
        previous = row[2]
    return page
