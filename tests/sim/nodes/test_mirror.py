"""Mirrors with kills, cut links, long outages, and sources that go back in time or lie."""

import contextlib
import os
import time

import gevent
import pytest

from devtools.harness.mirror import NAME, VERSIONING
from devtools.sim.cluster import DAY_S, until
from devtools.sim.loop import LOOP
from devtools.sim.machines import MIB
from devtools.sim.network import NETWORK
from p2pfs import errors
from p2pfs.content.reading.reader import Reader
from p2pfs.ledger.rows import RowKey
from p2pfs.ledger.storage.writer import Ledger
from p2pfs.mirror import change_feed, cluster_follower, promotion
from tests.sim.nodes.buckets import change
from tests.sim.nodes.clusters import LEAF_BYTES, leaves, read, stop, store
from tests.sim.nodes.mirrors import Site


def sites(folder, **settings):
    """Return a source with three objects, and its mirror."""
    source, mirror = Site(folder, "source"), Site(folder, "mirror")
    source.do("PUT", "/docs")
    for name in "abc":
        source.do("PUT", f"/docs/{name}", name.encode())
    mirror.follow(source, **{"only": ["s3://docs"], **settings})
    mirror.sync()
    gevent.sleep(1)
    return source, mirror


def test_outage_longer_than_the_source_keeps_deletions(folder):
    source, mirror = sites(folder)
    source.do("DELETE", "/docs/a")
    stop(source.node)
    with contextlib.closing(Ledger(source.node.system.path / "ledger.sqlite")) as ledger:
        for days in (1, 9):
            ledger.purge(int(1000 * (time.time() + days * DAY_S)), 0, 7)
        assert all(row.value for row in ledger.changes(0))
    source.node.start()
    assert mirror.sync() == 3 and mirror.versions("docs") == source.versions("docs")


def test_source_restored_from_last_week_reuses_its_numbers(folder):
    source, mirror = sites(folder)
    put_back = source.node.system.back_up()
    for name in "def":
        source.do("PUT", f"/docs/{name}", b"this week")
    mirror.sync()
    this_week, then = source.versions("docs"), time.time()
    stop(source.node)
    put_back()
    source.node.start()
    for number in range(10):
        source.do("PUT", f"/docs/{number}", b"after the restore")
    mirror.sync()
    assert mirror.versions("docs") == source.versions("docs")
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved", as_of=then)
    assert mirror.versions("saved") == this_week


def test_source_lies_about_dates_and_deletes_everything(folder):
    source, mirror = sites(folder)
    good, then = source.versions("docs"), time.time()
    lies = {"a": {"at": 1, "arrived": 1}, "old": {"at": 1, "arrived": 1, "was": [0, 1]}, "b": {"at": 2**62}}
    source.forge(**lies)
    with pytest.raises(RuntimeError, match="impossible date"):
        mirror.sync()
    assert [mirror.do("GET", f"/docs/{it}") for it in lies] == [b"c", b"c", b"b"]
    source.forge(**dict.fromkeys([*lies, "c"]))
    source.do("DELETE", "/docs")
    mirror.sync()
    mirror.node.crash()
    mirror.node.start()
    assert (mirror.state.objects, mirror.state.has_alert) == (0, True)
    mirror.client.promote_mirror(NAME, as_of=then)
    assert mirror.versions("docs") == good


def test_impossible_states_do_not_defeat_a_promotion(folder):
    source, mirror = sites(folder)
    good, then = source.versions("docs"), time.time()
    source.do("DELETE", "/docs/a")
    for keys in (range(1024), range(1024, 2048)):  # these add up to all that a source may claim
        source.forge(**{f"n{key}": {"size": 2**50 - 3 * (key == 0)} for key in keys})
    mirror.client.sync_mirror(NAME, wait=True)
    source.do("PUT", "/docs/real", b"after the absurd ones")
    with pytest.raises(RuntimeError, match="impossible total size"):
        mirror.sync()
    assert mirror.do("GET", "/docs/real") == b"after the absurd ones"
    change(source.node, (RowKey("bucket", "", "docs"), None))
    with pytest.raises(RuntimeError, match="but not the bucket"):
        mirror.sync()
    mirror.client.promote_mirror(NAME, as_of=then)
    assert mirror.versions("docs") == good


def test_a_pin_that_is_stored_again_during_the_round_is_copied(folder):
    def head(feed):
        page, catalog = honest(feed), feed.catalog
        catalog.merge([it._replace(stamp=catalog.stamp()) for it in catalog.run(catalog.catalog.pins)])
        return page

    source, mirror = sites(folder)
    store(source.node, b"content")
    honest, change_feed.Feed.head = change_feed.Feed.head, head
    mirror.node.cli("mirror", "add", NAME, source.address, "")
    mirror.sync()
    assert mirror.state.pins == 1


def test_forged_blocks_are_refused(folder):
    def in_order(*args):
        forged = b"evil" if LOOP.process is source.node.process else b"good"
        return ((cid, bytes(data).replace(b"good", forged)) for cid, data in honest(*args))

    (source, mirror), failed = sites(folder), []
    for name, body in (("a", b"good"), ("b", b"good" * 700_000), ("c", b"untouched")):
        source.do("PUT", f"/docs/{name}", body)
    honest, Reader.in_order = Reader.in_order, in_order
    mirror.client.sync_mirror(NAME, wait=True, report=failed.append)
    assert [it.name for it in failed if "sent other bytes" in it.reason] == ["s3://docs/a", "s3://docs/b"]
    assert [mirror.do("GET", f"/docs/{it}") for it in "abc"] == [b"a", b"b", b"untouched"]
    with pytest.raises(errors.Refused, match="the last complete state") as refusal:
        mirror.client.promote_mirror(NAME)
    mirror.node.cli("mirror", "promote", next(it for it in str(refusal.value).split() if "--as-of=" in it), NAME)
    assert mirror.do("GET", "/docs/c") == b"c"


def test_promotion_in_the_middle_of_a_round_survives_a_kill(folder):
    source, mirror = sites(folder, rate=128 << 10)
    good = source.versions("docs")
    source.do("PUT", "/docs", VERSIONING, "versioning")
    source.do("PUT", "/docs/earlier", leaves(64))
    cluster_follower.UNIT_BYTES = 64 * LEAF_BYTES  # so that it is copied apart from the others
    for number in range(400):
        source.do("PUT", f"/docs/later/{number % 300}", b"a")
    mirror.client.sync_mirror(NAME)
    until(lambda: mirror.state.objects == 403, "the later objects are there", 30)
    honest, promotion.import_rows = promotion.import_rows, lambda *args: os._exit(9)  # after the rollback
    with pytest.raises(errors.Unreachable):
        mirror.client.promote_mirror(NAME, sync=False)
    promotion.import_rows = honest
    mirror.node.start()
    assert mirror.state.state == "promoting"
    mirror.client.promote_mirror(NAME)
    assert mirror.versions("docs") == good
    assert mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://beyond", incomplete=True).restored == 403


def test_cut_link(folder):
    source, mirror = sites(folder, rate=128 << 10, only=None)
    complete, cid = mirror.state.complete, store(source.node, content := leaves(40)).cid
    mirror.client.sync_mirror(NAME)
    until(lambda: mirror.node.ask("status").stored_bytes > 2 * MIB, "a part of the file is there")
    NETWORK.cut.add(frozenset((source.node.name, mirror.node.name)))
    until(lambda: mirror.state.error, "the mirror reports it", 180)
    assert (mirror.state.complete, mirror.state.pins) == (complete, 0)
    NETWORK.cut.clear()
    until(lambda: mirror.state.complete > complete, "the rest is there", 120)
    assert mirror.state.received_bytes < 1.21 * len(content)  # each connection may have lost a block
    assert read(mirror.node, cid) == content
