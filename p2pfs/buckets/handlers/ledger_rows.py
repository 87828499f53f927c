"""Handles ROWS and CHANGE, with which gateways read and write bucket metadata."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.bucket_objects import read_versions
from p2pfs.buckets.gateway_verbs import (
    CHANGE,
    CLOCK,
    MAX_ROWS,
    NODE_SETTINGS,
    ROWS,
    Clock,
    Committed,
    NodeSettings,
    RowQuery,
    Rows,
)
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import BUCKET_TTL_S, OBJECT, PART, parse_object
from p2pfs.buckets.transactions import changes_bucket
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Content, Uploads
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Outcome, RowKey, SourceRow, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import REPLIED, Replied, Session, handles
from p2pfs.protocol import wire


@dataclass
class RowHandlers:
    """Reads and commits rows for the gateways."""

    config: Callable[[], Config]
    clock: ClusterClock
    ledger: ReplicatedLedger
    stripes: StripeStore
    uploads: Uploads
    policies: Policies
    recall: Callable[[float], object]
    """Ends what the gateways of all nodes have cached for at most so many seconds."""

    @handles(ROWS)
    def rows(self, session: Session, query: RowQuery) -> Replied:
        """Answer the queries, with as many rows as fit into a response."""
        if not query.is_old_enough:
            self.ledger.proposer.refresh()
        found = self.ledger.raft_node.read(lambda reader: run_queries(reader, query))
        self.stripes.loader.reads.note_rows(row[5] for row in (*found.places, *found.rows, *found.versions) if row)
        if query.policy is not None:
            found = found._replace(policy=self.policies.bucket_policy(query.policy))
        while len(body := wire.encode_body(found)) > wire.MAX_BLOCK and len(page := found.versions or found.rows) > 1:
            page = page[: max(1, len(page) * wire.MAX_BLOCK // len(body))]
            if found.versions:
                found = found._replace(versions=page, has_more=True)
            else:
                found = found._replace(rows=page, is_cut=True)
        session.reply(body)
        return REPLIED

    @handles(CLOCK)
    def read_clock(self, session: Session, request: None) -> Clock:
        """Tell the time by which objects are dated and their retention ends."""
        return Clock(self.clock.object_stamp_ms(), self.clock.confirmed_ms())

    @handles(NODE_SETTINGS)
    def settings(self, session: Session, request: None) -> NodeSettings:
        """Return the settings as they are now."""
        config = self.config()
        return NodeSettings(profile(config.storage.chunker).min_leaf_bytes, [it.name for it in config.s3.webhooks])

    @handles(CHANGE)
    def change(self, session: Session, transaction: Txn) -> Committed:
        """Commit one transaction."""
        self.ledger.raft_cluster.ensure_ledger()
        if source := transaction.source:
            outcome = self._commit_copy(transaction._replace(source=None), source)
        else:
            outcome = orphaned_uploads.apply(self.ledger.raft_node, self.ledger.proposer, transaction)
        if changes_bucket(transaction) and not isinstance(outcome, RowKey):
            self.recall(BUCKET_TTL_S)
        return Committed(outcome)

    def _commit_copy(self, change: Txn, source: SourceRow) -> Outcome:
        """Commit a row that shares the content of another.

        **Invariant.** A copy renews no block, so it is committed either while its source is unchanged, or in an upload.

        **Race.** The source is deleted after the gateway has read it. A walk finds no record for its blocks, and their
        replicas go as surplus before the copy's row arrives.
        """
        written = (parse_object(key.key, value) for key, value in change.rows if value and key.kind in (OBJECT, PART))
        copy = next((obj for obj in written if obj.cid == source.cid), None)
        if copy is None:
            return self.ledger.proposer.commit(change)
        outcome = self.ledger.proposer.commit(change._replace(seen=(*change.seen, (source.row_key, source.seq))))
        if outcome != source.row_key:
            return outcome
        content = Content(CID.parse(copy.cid), copy.parsed_coding)
        with self.uploads.reopen(content, self.config().cluster.replicas) as upload:
            return upload.commit(lambda: self.ledger.proposer.commit(change))


def run_queries(reader: LedgerReader, query: RowQuery) -> Rows:
    """Answer the queries that read the ledger. This blocks on the disk."""
    try:
        with reader.read_transaction():
            matches = [reader.row(RowKey(*row_key)) for row_key in (query.places or ())[:MAX_ROWS]]
            found = Rows([None if row is None else row.to_wire() for row in matches])
            if query.after:
                rows = reader.wire_after(RowKey(*query.after), min(int(query.limit), MAX_ROWS), query.until)
                found = found._replace(rows=rows)
            if query.versions:
                bucket, key, before, limit, until = query.versions
                limit = max(1, min(limit, MAX_ROWS))
                page = read_versions(reader.wire_after, bucket, key, before, limit, until)
                found = found._replace(versions=page, has_more=len(page) == limit)
            if query.last_version:
                found = found._replace(last_version=reader.last_version(*query.last_version))
            if query.alias:
                found = found._replace(alias=reader.aliased(*map(str, query.alias)))
            return found._replace(usage=reader.usage(*query.usage)) if query.usage else found
    except (TypeError, ValueError, OverflowError) as error:
        raise errors.ProtocolError(f"ROWS: {str(error)[:80]}") from None
