"""Follows another cluster by its state: the ledger's changed rows, and the catalog's changed partitions."""

import collections
import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping
from itertools import batched
from operator import attrgetter

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.master_keys.registry import ESCROW_KINDS, with_wrapped_keys
from p2pfs.buckets.master_keys.wrapping import FINGERPRINT
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, bucket_row_key, dump_value
from p2pfs.content.stripes.find_blocks import find_blocks, find_incomplete
from p2pfs.content.upload import Upload
from p2pfs.disks.blocks.io_jobs import LeafData
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import code_of, digest_of, matches
from p2pfs.formats.redundancy import Redundancy, redundancy_fields
from p2pfs.ledger.rows import Row, RowKey, value_of
from p2pfs.mirror import point_in_time
from p2pfs.mirror.change_feed import without_plain_secret
from p2pfs.mirror.cluster_link import CONNECTIONS, ClusterLink
from p2pfs.mirror.copy_writer import BATCH_ROWS, MAX_BUCKETS, Copy
from p2pfs.mirror.feed_verbs import FRAME, MAX_PULLED, PAGE_ROWS, PULL, Coverage, Follow
from p2pfs.mirror.source_interface import Depth, Period, capacity_bytes, for_each, too_large
from p2pfs.mirror.source_rows import LEDGER_KINDS, checked, is_same
from p2pfs.net.client_connection import ResponseStream
from p2pfs.protocol import block_batch, wire
from p2pfs.restore.ledger_merge import content_cid
from p2pfs.restore.pin_rows import PIN, PIN_GROUPS, distinct

UNIT_BYTES = 64 << 20
"""Small contents are copied together up to this size."""
MAX_COMPARISONS = 3
CHAINED = "the pins, access keys, bucket settings and history of the mirrors that the source has itself"
Unit = tuple[Redundancy, dict[CID, list[Row]]]
"""Contents that share an upload, each with the rows that name it."""


class ClusterSource:
    """The `Source` for another cluster."""

    def __init__(self, link: ClusterLink) -> None:
        self._link = link
        self._digests: dict[str, int] = {}
        """The digest with which each partition of the catalog was copied."""

    def buckets(self) -> list[str]:
        """See `Source.buckets`."""
        return [row.row_key.key for row in itertools.islice(self._link.scan(BUCKET), MAX_BUCKETS)]

    def sync(self, copy: Copy, depth: Depth) -> Period:
        """See `Source.sync`."""
        start_ms, this_round = copy.site.clock.now_ms(), _Round(copy, self._link, depth)
        for passes_left in reversed(range(MAX_COMPARISONS)):
            if this_round.copy_pins(self._digests, takes_later=not passes_left):
                break
        return Period(start_ms, this_round.copy_ledger())

    def report(self, lag_ms: int, coverage: Coverage) -> None:
        """See `Source.report`."""
        with contextlib.suppress(errors.P2pfsError):  # a source that cannot write can still be copied
            self._link.ask(Follow("report", lag_ms=lag_ms, coverage=coverage))

    def close(self) -> None:
        """See `Source.close`."""
        self._link.close()


class _Round:
    def __init__(self, copy: Copy, link: ClusterLink, depth: Depth) -> None:
        self._copy = copy
        self._site = copy.site
        self._link = link
        self._depth = depth
        self._asked_keys: set[str] = set()

    # --- finding what differs ------------------------------------------------------------------------

    def copy_pins(self, copied: dict[str, int], takes_later: bool) -> bool:
        """Copy the catalog as it is now, so that no pin overtakes an earlier one. Return whether that is all of it.

        A later record may have replaced one that belongs to this state, so it calls for another pass.
        """
        is_whole = True

        def is_due(row: Row) -> bool:
            nonlocal is_whole
            is_whole &= row.seq <= head.stamp
            return row.seq <= head.stamp or takes_later

        head, failed = self._link.ask(Follow("head")), self._copy.totals().failed
        if len(head.digests) != len(PIN_GROUPS):
            raise errors.ProtocolError("the source sent too few or too many digests")
        used = {group for _, group in self._copy.groups(PIN)} | failed.keys()
        due = {
            group: digest for group, digest in zip(PIN_GROUPS, head.digests, strict=True)
            if (digest or group in used) and (
                digest != copied.get(group) or self._depth >= (Depth.RETRY if group in failed else Depth.COMPARE)
            )
        }
        for group in due:
            copied.pop(group, None)
        rows = itertools.chain.from_iterable(self._compared(PIN, group) for group in due)
        self._apply(filter(is_due, rows))
        copied.update(due)
        self._copy.note(omitted=(CHAINED,) * head.has_mirrors)
        return is_whole

    def copy_ledger(self) -> int:
        """Copy until no change is left, and return when that was."""
        copy = self._copy
        self._copy_escrows(it for it, use in self._site.master_keys.uses().items() if use.mirrored & copy.buckets)
        if self._depth >= Depth.COMPARE:
            copy.note(compared_ms=0)
        elif self._depth >= Depth.RETRY:
            self._apply(self._link.lookup(it for it, _ in copy.failures() if it.kind != PIN))
        for _ in range(MAX_COMPARISONS):
            if not copy.progress.compared_ms:
                self._compare_ledger()
            while copy.progress.compared_ms:
                page, at_ms = self._link.ask(Follow("changes", copy.progress.cursor)), self._site.clock.now_ms()
                if page.cursor is None:
                    copy.note(compared_ms=0)
                    break
                if page.has_more and page.cursor[0] <= copy.progress.cursor[0]:
                    raise errors.ProtocolError("the source's changes do not advance")
                self._apply({it.row_key: it for it in page.rows if it.row_key.kind in LEDGER_KINDS}.values())
                copy.note(cursor=page.cursor)
                if not page.has_more and copy.progress.compared_ms:
                    return at_ms
        raise errors.Unready("the source's history keeps changing")

    def _compare_ledger(self) -> None:
        """Compare all rows. Those that change meanwhile are among the changes after the cursor."""
        copy, cursor = self._copy, self._link.ask(Follow("head")).cursor
        self._apply(row for kind in (BUCKET, *KEY_KINDS) for row in self._compared(kind, ""))
        groups = itertools.product(sorted(copy.buckets), VERSION_KINDS)
        self._apply(row for bucket, kind in groups for row in self._compared(kind, bucket))
        copy.note(cursor=cursor or (0, 0), compared_ms=self._site.clock.now_ms())

    def _compared(self, kind: str, group: str) -> Iterator[Row]:
        """Yield the source's rows, and tombstones for the copies and failures of those that it no longer has."""
        streams = self._link.scan(kind, group), self._copy.scan(kind, group), self._copy.failed_rows(kind, group)
        for theirs, ours, failed in point_in_time.joined(streams, attrgetter("row_key")):
            yield theirs[0] if theirs else Row((ours or failed)[0].row_key, 0, None)

    # --- copying it ----------------------------------------------------------------------------------

    def _apply(self, rows: Iterable[Row]) -> None:
        """Copy rows with distinct keys: buckets first, then what has content, and deletions last."""
        copy = self._copy
        for page in batched(rows, PAGE_ROWS):
            copy.write(self._accepted(it for it in page if it.row_key.kind == BUCKET))
            # A bucket whose settings have changed comes after its objects.
            named = {it.row_key.bucket for it in page if it.row_key.kind in VERSION_KINDS and it.value}
            unknown = filter(copy.mirror.selects, map(bucket_row_key, sorted(named - copy.buckets)))
            copy.write(self._accepted(self._link.lookup(unknown)))
            others = self._accepted(
                it for it in page if it.row_key.kind in (PIN, *KEY_KINDS) or it.row_key.bucket in copy.buckets
            )
            self._copy_escrows(value["seal"]["master"] for _, value in with_wrapped_keys(others))
            wanted = self._lacking_content(others)
            for_each(self._units(wanted), self._copy_unit, min(len(wanted), CONNECTIONS))
            copy.write(row for row in others if row not in wanted)

    def _copy_escrows(self, fingerprints: Iterable[str]) -> None:
        """Copy these master keys in escrow, once in each round: the source adds to that for a new kit or secret."""
        if wanted := set(filter(FINGERPRINT.fullmatch, fingerprints)) - self._asked_keys:
            self._asked_keys |= wanted
            row_keys = (RowKey(kind, "", it) for it in sorted(wanted) for kind in ESCROW_KINDS)
            self._site.master_keys.keep_foreign(self._link.lookup(row_keys))

    def _accepted(self, rows: Iterable[Row]) -> list[Row]:
        """Check rows, and record the failures. What is not selected counts as deleted."""
        accepted: list[Row] = []
        failures: dict[RowKey, str] = {}

        def check(page: list[Row]) -> None:
            for row in page:
                try:
                    is_selected = self._copy.mirror.selects(row.row_key)
                    accepted.append(without_plain_secret(checked(row)) if is_selected else row._replace(value=None))
                except errors.Malformed as error:
                    failures[row.row_key] = str(error)

        if page := list(rows):
            self._site.local.run(check, page)
        self._copy.fail(failures)
        return accepted

    def _lacking_content(self, rows: list[Row]) -> dict[Row, CID]:
        copy, current = self._copy, self._copy.lookup(it.row_key for it in rows)
        roots = {row: root for row in rows if row.value and (root := content_cid(row))}
        kept = {row for row in roots if is_same(row, current.get(row.row_key))}
        failed = copy.stored_failures(it.row_key for it in kept)
        doubted = [it for it in kept if self._depth == Depth.VERIFY or copy.mirror.failure_key(it.row_key) in failed]
        incomplete = find_incomplete(self._site.stripes, [roots[it] for it in doubted])
        copy.note(repaired=copy.progress.repaired + sum(roots[it] in incomplete for it in doubted))
        return {row: root for row, root in roots.items() if row not in kept or root in incomplete}

    def _units(self, roots: dict[Row, CID]) -> Iterator[Unit]:
        policies = self._site.policies.bucket_policies({it.row_key.bucket for it in roots})
        contents: dict[Redundancy, dict[CID, list[Row]]] = collections.defaultdict(dict)
        for row, root in roots.items():
            contents[policies[row.row_key.bucket]].setdefault(root, []).append(row)
        for policy, by_root in contents.items():
            shared: dict[CID, list[Row]] = {}
            size = 0
            for root, rows in by_root.items():
                if _size(rows) >= UNIT_BYTES or self._site.stripes.needs_map(policy, _size(rows), root.is_leaf):
                    yield policy, {root: rows}
                    continue
                shared[root], size = rows, size + _size(rows)
                if size >= UNIT_BYTES or len(shared) == BATCH_ROWS:
                    yield policy, shared
                    shared, size = {}, 0
            if shared:
                yield policy, shared

    def _copy_unit(self, unit: Unit) -> None:
        policy, by_root = unit
        first, capacity = next(iter(by_root)), capacity_bytes(self._site, policy)
        has_map = len(by_root) == 1 and self._site.stripes.needs_map(policy, _size(by_root[first]), first.is_leaf)
        with self._site.uploads.open_upload(policy, has_stripes=has_map) as upload:
            pull, sizes = BlockPull(self._copy, self._link, upload), {it: _size(by_root[it]) for it in by_root}
            incomplete = {
                root: too_large(size, capacity) for root, size in sizes.items()
                if size > capacity and not root.is_leaf and pull.exceeds(root, capacity)
            }
            incomplete |= pull.run({root: size for root, size in sizes.items() if root not in incomplete})
            if complete := [row for root, rows in by_root.items() if root not in incomplete for row in rows]:
                with upload.committing():
                    fields = redundancy_fields(policy, upload.coding)
                    self._copy.write(row._replace(value=dump_value(value_of(row) | fields)) for row in complete)
        self._copy.fail({row.row_key: reason for root, reason in incomplete.items() for row in by_root[root]})


def _size(rows: list[Row]) -> int:
    return int(value_of(rows[0]).get("size", 0))


# --- blocks -------------------------------------------------------------------------------------------
# Fetches from a source cluster the blocks that this one lacks.

RUN_BYTES = 32 << 20
"""About this much is asked for in one request."""
RUN_S = 2
"""Under a rate limit, a run is what takes this long, so that the source never waits long for its reader."""
SAMPLED_BYTES = 64 << 30
"""Of more than this, only a sample of the leaves is counted, which bounds the memory."""
UNREADABLE = errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed


class BlockPull:
    """Copies DAGs into one upload. Every block is checked against its CID before it is stored under that name."""

    def __init__(self, copy: Copy, link: ClusterLink, upload: Upload) -> None:
        self._copy = copy
        self._site = copy.site
        self._link = link
        self._upload, self._ingest = upload, upload.ingest
        self._refusals: collections.deque[tuple[CID, str]] = collections.deque(maxlen=MAX_PULLED)

    def run(self, roots: Mapping[CID, int]) -> dict[CID, str]:
        """Add roots of these sizes to the upload. Return those that stay incomplete, with the reasons."""
        for sizes in self._walk(roots):
            self._fetch_missing(sizes)
        self._ingest.flush()
        incomplete = self._upload.include_all(list(roots))
        refusals = {str(cid): reason for cid, reason in self._refusals}
        return {
            root: next((reason for cid, reason in refusals.items() if cid in text), text)
            for root, text in incomplete.items()
        }

    def exceeds(self, root: CID, limit_bytes: int) -> bool:
        """Return whether a root's distinct leaves are larger than a limit. This fetches only branches."""
        step, sampled, total = 1 + limit_bytes // SAMPLED_BYTES, set[CID](), 0
        for sizes in self._walk({root: 0}):
            self._fetch_missing({cid: size for cid, size in sizes.items() if not cid.is_leaf})
            new = {it for it in sizes if it.is_leaf and not distinct(it) % step} - sampled
            sampled |= new
            total += step * sum(min(sizes[it], wire.MAX_BLOCK) for it in new)
            if total > limit_bytes or len(sampled) > dag.MAX_BLOCKS // step:
                return True
        return False

    def _walk(self, roots: Mapping[CID, int]) -> Iterator[dict[CID, int]]:
        """Yield blocks and their sizes, in batches. The caller must fetch the branches of each."""
        levels, seen = [batched(roots.items(), MAX_PULLED)], set[CID]()
        while levels:
            if (batch := next(levels[-1], None)) is None:
                levels.pop()
                continue
            yield {cid: size for cid, size in batch if not cid.is_identity}
            branches = [cid for cid in dict(batch) if not cid.is_leaf and cid not in seen]
            # What exceeds a limit is not fetched, and so is found to be incomplete.
            if branches and len(levels) <= dag.MAX_PATH_DEPTH and len(seen) < dag.MAX_BLOCKS:
                seen.update(branches)
                self._ingest.flush()
                levels.append(batched(self._children(branches), MAX_PULLED))

    def _children(self, branches: Iterable[CID]) -> Iterator[tuple[CID, int]]:
        for cid in branches:
            with contextlib.suppress(*UNREADABLE):
                block = digest_of(cid.multihash) if cid.is_identity else self._site.fetcher.branch(cid)
                yield from self._site.local.run(dag.children, cid, block)

    def _fetch_missing(self, sizes: Mapping[CID, int]) -> None:
        limit = min(RUN_BYTES, RUN_S * self._copy.mirror.rate or RUN_BYTES)
        runs: dict[int, collections.deque[CID]] = collections.defaultdict(collections.deque)
        offset = 0
        for cid in find_blocks(self._site.stripes, list(sizes))[1] if sizes else ():
            runs[offset // limit].append(cid)
            offset += min(sizes[cid], wire.MAX_BLOCK) * cid.is_leaf
        for_each(runs.values(), self._fetch_run, min(len(runs), CONNECTIONS))
        self._ingest.join()

    def _fetch_run(self, run: collections.deque[CID]) -> None:
        with self._link.connection() as connection:
            while run:
                response = connection.stream(PULL.name, body=block_batch.pack_cids(run))
                try:
                    while run:
                        self._receive(run[0], response)
                        run.popleft()
                except UNREADABLE as error:
                    self._ingest.check()
                    self._refusals.append((run.popleft(), f"the source cannot read it: {error}"))
                else:
                    if response.await_part() is not None:
                        raise errors.ProtocolError("the source sent more than was asked for")

    def _receive(self, cid: CID, response: ResponseStream) -> None:
        (length,) = FRAME.unpack(_fill(response, memoryview(bytearray(FRAME.size))))
        if length > wire.MAX_BLOCK:
            raise errors.ProtocolError(f"the source announced a block of {length} bytes")
        self._copy.receive(length)
        if length <= wire.MAX_SMALL:
            data = bytes(_fill(response, memoryview(bytearray(length))))
            if self._accepts(cid, matches(cid.multihash, data)):
                self._ingest.add_branches([Block(cid, data)])
            return
        # All mirrors together get half of the pool, because a slow source holds these buffers.
        buffers = self._ingest.buffers.share_for("mirror")
        view = buffers.acquire(check=self._ingest.check)
        with contextlib.ExitStack() as held:
            held.callback(buffers.release, view)
            _fill(response, view[:length])
            self._ingest.spawn("pulled", self._store, cid, view[:length], held.pop_all())

    def _store(self, cid: CID, data: memoryview, held: contextlib.ExitStack) -> None:
        ingest, leaves = self._ingest, [LeafData(data, None)]
        with held:
            if cid.is_leaf and code_of(cid.multihash) == ingest.profile.hash_code:  # one hash verifies and stores it
                hashed = ingest.hash_and_store_leaves(leaves)
                if self._accepts(cid, hashed[0].block == cid.multihash):
                    ingest.replicate_leaves(leaves, hashed)
            elif self._accepts(cid, ingest.local.run(matches, cid.multihash, data)):
                ingest.add_block(cid, data)

    def _accepts(self, cid: CID, is_valid: bool) -> bool:
        if not is_valid:
            self._refusals.append((cid, f"the source sent other bytes than {cid}"))
        return is_valid


def _fill(response: ResponseStream, view: memoryview) -> memoryview:
    done = 0
    while done < len(view):
        if not (count := response.await_part()):
            raise errors.ProtocolError("the source sent less than was asked for")
        response.read_into(piece := view[done : done + count])
        done += len(piece)
    return view
