"""What a promoted mirror retains, on a real ledger without a node."""

import contextlib
import itertools
import random
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.buckets.rows import OBJECT, VERSION_KINDS, bucket_row_key, dump_value
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.proposer import check_outcome
from p2pfs.ledger.rows import Row, RowKey, Txn, value_of
from p2pfs.ledger.storage.reserved_space import RESERVE_BYTES
from p2pfs.mirror import expiry, promotion
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.records import PROGRESS, Mirror, Progress, dump_record
from tests.unit.buckets.events.outbox_table import Table, delete, put

BUCKET = Row(bucket_row_key("b"), 0, '{"at":1}')


class Site:
    """Stands in for the `MirrorSite` of a cluster with one node."""

    def __init__(self, table: Table) -> None:
        self.table, self._now_ms = table, itertools.count(1000, 1000).__next__
        self.clock = SimpleNamespace(now_ms=self._now_ms, stamp_ms=self._now_ms, confirmed_ms=self._now_ms)
        self.proposer = SimpleNamespace(commit=self._commit, refresh=bool, sync=bool)
        self.raft_node = SimpleNamespace(read=lambda query: query(table))
        self.ledger = self

    def _commit(self, change: Txn) -> int | RowKey:
        check_outcome(outcome := self.table.commit(change)[0] or self.table.applied.seq)
        return outcome

    def open(self, name: str) -> Copy:
        return Copy(self, name)

    def add(self, name: str) -> None:
        """Add a mirror that adopts the bucket."""
        mirror = Mirror(name, "source", "", self._now_ms(), 86400, 10)
        self._commit(Txn((
            (mirror.row_key, dump_record(mirror)),
            (RowKey(mirror.kind(PROGRESS)), dump_record(Progress(mirror.created_ms))),
            (claim_key("b"), dump_value({"mirror": name})), (mirror.local_key(BUCKET.row_key), BUCKET.value),
        )))

    def copy(self, name: str, changes: Iterable[Txn]) -> int:
        """Run a round, and return its epoch."""
        epoch = (copy := self.open(name)).progress.epoch
        copy.write(Row(row_key, 0, value) for it in changes for row_key, value in it.rows)
        copy.end_round(self._now_ms(), self._now_ms())
        return epoch

    def promote(self, name: str, epoch: int) -> None:
        self.open(name).stop(state="promoting", promoted_epoch=epoch)
        unused: Any = None
        list(promotion.promote(self.open(name), unused, []))

    def state(self, name: str, epoch: int) -> dict[str, str]:
        states = self.open(name).states(epoch, VERSION_KINDS, ["b"])
        return {row.row_key.key: value_of(row)["cid"] for _, then in states for row in then}

    def prune(self, name: str, epoch: int) -> None:
        last = (copy := self.open(name)).checkpoint_before(epoch + 1)
        assert last
        list(expiry.prune(copy, last))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    prepare_data_dir(tmp_path)
    with contextlib.closing(Table(tmp_path / "ledger.sqlite")) as table:
        (site := Site(table)).add("home")
        yield site


@pytest.mark.trouble
@pytest.mark.parametrize("seed", range(3))
def test_every_state_outlasts_batches_that_change_rows_repeatedly(site: Site, seed: int) -> None:
    def change(key: str) -> Txn:
        return delete(key) if rng.random() < 0.3 else put(key, cid=str(rng.random()))

    rng, keys, states = random.Random(seed), "abcdefgh", {}
    for _ in range(3):
        epoch = site.copy("home", map(change, rng.sample(keys, 5)))
        states[epoch] = site.state("home", epoch)
    site.promote("home", list(states)[seed])
    for _ in range(4):
        site.table.commit(*(
            change(key)._replace(seen=((BUCKET.row_key, 10**6),) * (rng.random() < 0.3))
            for key in rng.choices(keys, k=8)
        ))
        assert {epoch: site.state("home", epoch) for epoch in states} == states


def promote_and_adopt(site: Site, times: int, padding: int) -> list[str]:
    """Leave the mirror `next` following, with objects that `times` promoted mirrors would retain."""
    keys = list(map(str, range(200)))
    site.promote("home", site.copy("home", (put(key, meta={"a": "a" * padding}) for key in keys)))
    for name in map(str, range(1, times)):
        site.add(name)
        site.promote(name, site.copy(name, ()))
    site.add("next")
    return keys


@pytest.mark.trouble
def test_a_mirror_that_adopted_a_promoted_bucket_can_be_removed(site: Site) -> None:
    keys = promote_and_adopt(site, 1, 3000)
    site.open("next").stop(state="removing")
    list(expiry.remove(site.open("next")))
    assert not site.table.usage(OBJECT, "b").rows
    assert site.state("home", site.open("home").mirror.promoted_epoch).keys() == set(keys)


@pytest.mark.trouble
def test_a_mirror_copies_deletions_after_several_takeovers(site: Site) -> None:
    site.copy("next", map(delete, promote_and_adopt(site, 3, 500)))
    assert not site.table.usage(OBJECT, "b").rows


@pytest.mark.parametrize("promoted", [0, 1])
def test_pruning_works_on_a_full_disk(site: Site, monkeypatch: pytest.MonkeyPatch, promoted: int) -> None:
    epochs = [site.copy("home", [put("a", cid=cid)]) for cid in ("good", "junk", "more junk")]
    site.promote("home", epochs[promoted])
    site.table.commit(delete("a"))
    monkeypatch.setattr(site.table.reserve, "writable_bytes", lambda: RESERVE_BYTES - 1)
    site.prune("home", epochs[0])
    assert (site.open("home").totals().retained, site.state("home", epochs[0])) == (1, {"a": "good"})


@pytest.mark.parametrize("is_brought_back", [False, True])
def test_pruning_keeps_the_promoted_versions_that_are_in_their_bucket(site: Site, is_brought_back: bool) -> None:
    good = site.copy("home", [put("old")])
    promoted = site.copy("home", [put("precious"), put("junk")])
    site.copy("home", [delete("precious", "junk")] * is_brought_back)
    site.promote("home", promoted)
    site.table.commit(delete("junk"))
    if not is_brought_back:
        site.table.commit(put("precious", tags={"a": "b"}))
    site.prune("home", good)
    site.table.commit(delete("precious"))
    assert site.state("home", promoted).keys() == {"old", "precious"}
