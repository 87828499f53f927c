"""Keeps the index of stripes equal to the stripe maps in the live set, which the audit passes in shard by shard."""

import collections
import contextlib
import itertools
import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping

from p2pfs import errors, green
from p2pfs.catalog.pins import Pin
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.disks.index.live_block import CodedBlocks
from p2pfs.disks.index.stripe_index import ListedMap, StripeIndexLost
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.stripes import stripe_map
from p2pfs.ledger.rows import Row

log = logging.getLogger(__name__)

LOAD_TIMEOUT_S = 30.0
"""How long a read waits for the index before it gives up."""
POLL_S = 0.1
MAX_EXPECTED_MAPS = 10_000
MAPS_PER_JOB = 8
"""They share a transaction of the index, for which reads wait."""


class MapLoader:
    """Loads map blocks into the index."""

    def __init__(self, here: LocalStripes, fetcher: Fetcher, find_pins: Callable[[CID], list[Pin]]) -> None:
        self._here = here
        self._fetcher = fetcher
        self._unsynced = set(range(SHARDS))
        self._occupied: set[int] = set()
        """The shards that may have map blocks, or replicas of content with parity."""
        self._resets = 0
        self._expected: set[Multihash] = set()
        """The map roots of new pins that the audit has not passed in yet."""
        self.unreadable: dict[Multihash, bool] = {}
        """Map blocks that could not be loaded, and whether each is live."""
        self.has_seen_parity = here.has_parity
        self.seen_replicas: set[int] = set()
        """The numbers of replicas that content with parity has asked for since the start."""
        self.reads = ReadMaps(lambda: not self.is_loaded or bool(self._expected), find_pins)
        # Each of these is emptied by the worker that acts on it.
        self.changed_replicas = DirtyBlocks()
        """They may belong on other disks now."""
        self.stale: set[int] = set()
        """Shards that must be passed to `sync` again."""

    @property
    def is_loaded(self) -> bool:
        """Whether the index has every readable map that the audit knows of."""
        return not self.has_seen_parity or (not self._unsynced and self._resets == self._here.index.resets)

    def check(self) -> None:
        """Notice a lost index. Call this every few seconds."""
        self.reads.trim()
        if self._resets != self._here.index.resets:
            self._resets, self._unsynced = self._here.index.resets, set(range(SHARDS))
            self.stale.update(range(SHARDS))

    @property
    def lacks_live_maps(self) -> bool:
        """Whether a map block that a live record needs is unreadable. Those of removed content may be collected."""
        return any(self.unreadable.values())

    @property
    def unreadable_shards(self) -> set[int]:
        """The shards of the unreadable map blocks."""
        return set(map(shard_of, self.unreadable))

    def restored(self) -> None:
        """Note that the index has content from before the start."""
        with contextlib.suppress(StripeIndexLost):
            self._occupied |= self._here.local.run(self._here.index.map_shards)

    def assume_synced(self, shards: set[int]) -> None:
        """Note that the restored index has the maps of these shards, unless it was lost meanwhile."""
        if not self._here.index.resets:
            self._unsynced -= shards
            self._occupied.update(shards if self.has_seen_parity else ())

    def expect(self, pins: Iterable[Pin]) -> None:
        """Note new records. This does not block."""
        for pin in pins:
            self.has_seen_parity |= pin.coding is not None
            if pin.coding and pin.coding.map and not pin.removed and len(self._expected) < MAX_EXPECTED_MAPS:
                self._expected.add(pin.coding.map.multihash)

    def take_expected(self) -> Callable[[], None]:
        """Call this before the audit processes the new pins, and the result afterwards."""
        expected = set(self._expected)
        return lambda: self._expected.difference_update(expected)

    def await_index(self, is_enough: Callable[[], object] = bool) -> None:
        """Wait until the maps of the pins so far are loaded or `is_enough`, but at most LOAD_TIMEOUT_S.

        Meanwhile, load the maps of the current reads. The audit may take hours to reach them.
        """
        expected, deadline = set(self._expected), time.monotonic() + LOAD_TIMEOUT_S
        while (not self.is_loaded or not expected.isdisjoint(self._expected)) and time.monotonic() < deadline:
            if is_enough():
                return
            if (cid := self.reads.take()) is None:
                green.sleep(POLL_S)
                continue
            with contextlib.suppress(errors.P2pfsError, StripeIndexLost):  # the audit reports it
                data = self._fetcher.branch(cid)
                self.index_blocks({Block(cid, data): False})
                self.reads.note_maps(self._here.local.run(stripe_map.decode, cid, data).maps)

    def sync(self, shards: Mapping[int, CodedBlocks]) -> None:
        """Replace what the index has from these shards of the live set."""
        self.check()
        index, run = self._here.index, self._here.local.run
        self._occupied |= self.unreadable_shards
        with contextlib.suppress(StripeIndexLost):
            for shard, coded in shards.items():
                if coded.maps or coded.replicas or shard in self._occupied:
                    self._occupied.discard(shard)
                    new = run(index.sync_maps, shard, coded.maps)
                    for block in {it for it in self.unreadable if shard_of(it) == shard}.difference(new):
                        del self.unreadable[block]
                    self.changed_replicas.shards.add(shard)  # also if it has no such block any more
                    self._load(coded._replace(maps={block: coded.maps[block] for block in new}))
                    self._occupied.update([shard] if coded.maps else [])
                self._unsynced.discard(shard)
            if index.is_used:
                self.changed_replicas.shards |= run(index.take_released)  # the rebalancer has skipped their blocks
                run(index.touch, dict.fromkeys(shards))

    def sync_empty(self, shards: set[int], emptied: Iterable[int]) -> None:
        """Like `sync`, for shards without live blocks. `emptied` are those of them that had some."""
        known = shards & {*self._occupied, *self.unreadable_shards, *emptied}
        self.sync(dict.fromkeys(known, CodedBlocks({}, {})))
        self._unsynced -= shards - known

    def add(self, coded: CodedBlocks) -> None:
        """Add what new pins have added to the live set."""
        with contextlib.suppress(StripeIndexLost):
            self._load(coded)
        self.changed_replicas.update(coded.replicas)

    def retry(self) -> None:
        """Try the unreadable map blocks again. Only `sync` loads them, since they may leave the live set meanwhile."""
        for cid in [CID(DAG_JSON, block) for block in self.unreadable]:
            try:
                self._here.local.run(stripe_map.decode, cid, self._fetcher.branch(cid))
            except errors.P2pfsError:
                continue
            self.stale.add(cid.shard)

    def _load(self, coded: CodedBlocks) -> None:
        self._occupied.update(map(shard_of, coded.replicas))
        self.has_seen_parity |= bool(coded.maps or coded.replicas)
        self.seen_replicas.update(coded.replicas.values())
        maps = iter(coded.maps.items())
        while batch := dict(itertools.islice(maps, MAPS_PER_JOB)):
            blocks, failures = {}, {}
            for block, is_live in batch.items():
                try:
                    blocks[Block(cid := CID(DAG_JSON, block), self._fetcher.branch(cid))] = is_live
                except errors.P2pfsError as error:
                    failures[block] = error
            failures |= self.index_blocks(blocks, is_marked=True)
            for block, is_live in batch.items():
                if block in failures and (is_live or not isinstance(failures[block], errors.NotFound)):
                    log.info("the stripe map %s cannot be loaded: %s", CID(DAG_JSON, block), failures[block])
                    self.unreadable[block] = is_live
                else:
                    self.unreadable.pop(block, None)

    def index_blocks(self, blocks: Mapping[Block, bool], is_marked: bool = False) -> dict[Multihash, errors.P2pfsError]:
        """Index map blocks, each live or not, as `StripeIndex.add_maps` does. Raises StripeIndexLost.

        Returns the errors of the malformed ones.
        """
        def add() -> None:
            for (cid, data), is_live in blocks.items():
                try:
                    maps.append(ListedMap(cid.multihash, stripe_map.decode(cid, data).stripes, is_live))
                except errors.P2pfsError as error:
                    failures[cid.multihash] = error
            if maps:
                self._here.index.add_maps(maps, is_marked)

        maps: list[ListedMap] = []
        failures: dict[Multihash, errors.P2pfsError] = {}
        self._occupied.update(it.cid.shard for it in blocks)
        self._here.local.run(add)
        for _, stripes, is_live in maps:
            cuts = [it for it in stripes if it.cut]
            self._here.has_cuts |= bool(cuts)
            if not is_marked:  # the next walk may remove it from the index
                self._here.recent_cuts.add(cuts)
            elif is_live:
                self._here.recent_cuts.forget(cuts)
                self._here.proven_cuts.forget(cuts)
        return failures


# --- maps of what is read -----------------------------------------------------------------------------
# Remembers which stripe maps the current reads need, so that those are loaded ahead of the audit's order.
#
# A client reads content by its CID, just after it was given the row or pin that names the map. So the node notes the
# map when it hands a row out, and no request has to carry it.

MAX_ENTRIES = 100_000
"""The oldest are forgotten, and a read that needs one of those waits for the index."""


class ReadMaps:
    """It notes nothing while the index is complete."""

    def __init__(self, is_needed: Callable[[], bool], find_pins: Callable[[CID], list[Pin]]) -> None:
        self._find_pins = find_pins
        self._is_needed = is_needed
        self._codings: collections.OrderedDict[str, object] = collections.OrderedDict()
        """By root, from the rows that were handed out."""
        self._wanted: collections.OrderedDict[CID, bool] = collections.OrderedDict()
        """The roots that are being read, and (True) the map blocks that they lead to. The newest is last."""

    def note_rows(self, values: Iterable[str | None]) -> None:
        """Note the values of rows that a client is given. This does not block."""
        if not self._is_needed():
            return
        for value in values:
            if value and '"coding"' in value:
                with contextlib.suppress(ValueError, KeyError):
                    fields = json.loads(value)
                    _add(self._codings, str(fields["cid"]), fields["coding"])

    def note_read(self, root: CID) -> None:
        """Note that a read of this object or pin begins. This does not block."""
        if self._is_needed():
            _add(self._wanted, root, False)

    def note_maps(self, blocks: Iterable[CID]) -> None:
        """Have `take` return these map blocks next."""
        for block in blocks if self._is_needed() else ():
            _add(self._wanted, block, True)

    def noting(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows, and note each."""
        for row in rows:
            self.note_rows([row.value])
            yield row

    def take(self) -> CID | None:
        """Return a map block of the latest read that has one left."""
        while self._wanted:
            cid, is_map = self._wanted.popitem()
            if is_map:
                return cid
            codings = [pin.coding for pin in self._find_pins(cid)]
            with contextlib.suppress(errors.ProtocolError):
                codings.append(Coding.parse(self._codings.get(str(cid))))
            self.note_maps(it.map for it in codings if it and it.map)
        return None

    def trim(self) -> None:
        """Forget everything once the index is complete. Call this every few seconds."""
        if not self._is_needed():
            self._codings.clear()
            self._wanted.clear()


def _add[Key, Value](entries: collections.OrderedDict[Key, Value], key: Key, value: Value) -> None:
    entries[key] = value
    entries.move_to_end(key)
    if len(entries) > MAX_ENTRIES:
        entries.popitem(last=False)
