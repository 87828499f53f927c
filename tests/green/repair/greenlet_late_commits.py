"""A copy on which an upload counts stays until its row is committed, however long that takes."""

from __future__ import annotations

import io
import json
import random
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import errors, green
from p2pfs.config import load
from p2pfs.core.buckets.rows import OBJECT
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import object_batch
from p2pfs.core.redundancy import Coding
from p2pfs.core.stripes import stripe_map
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.gateway.common.node_api.uploads import ObjectContent
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.node.conversion import convert_record
from p2pfs.node.node import Node
from p2pfs.store import age_clock
from tests.green.own_node import until
from tests.green.repair.node_with_disks import start

DATA = random.Random(0).randbytes(2 << 20)
KEY = RowKey(OBJECT, "bkt", "late")


def upload(client: NodeClient, data: bytes = DATA) -> ObjectContent:
    return client.uploads.store_object(lambda keepalive: (it for it in [data]), "bkt")


def row_of(content: ObjectContent) -> Txn:
    return Txn(((KEY, json.dumps({name: it for name, it in content._asdict().items() if it != ""})),))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SimpleNamespace]:
    disks = [tmp_path / f"disk-{number}" for number in range(4)]
    for disk in disks:
        disk.mkdir()
    node = start(tmp_path, disks)
    with NodeClient(node.control_path) as client, closing(green.Group("test")) as group:
        client.create_bucket("bkt")
        yield SimpleNamespace(services=node.services, client=client, group=group, folder=tmp_path)
    node.stop()


def freeze_commits(site: SimpleNamespace) -> SimpleNamespace:
    """Let proposals wait, as for a leader that is frozen."""
    gate, proposer = SimpleNamespace(reached=green.Event(), open=green.Event(), error=None), site.services.proposer
    submit = proposer._forward_batcher.submit

    def wait(*args):
        gate.reached.set()
        assert gate.open.wait(60)
        if gate.error:
            raise gate.error
        return submit(*args)

    proposer._forward_batcher.submit = wait
    return gate


def may_drop(site: SimpleNamespace, written_ns: int) -> bool:
    horizon = site.services.audit.horizon
    assert horizon.advance()
    return horizon.cutoff_ns >= written_ns


def convert(site: SimpleNamespace) -> None:
    site.client.store(io.BytesIO(DATA), name="film", replicas=2)
    site.client.convert(["film"], parity="2+2")


WRITES = {
    "CHANGE": lambda site: site.client.ledger.change(row_of(upload(site.client))),
    "WRITE": lambda site: site.client.transport.call(
        "WRITE", object_batch.pack([(Txn(((KEY, "{}"),)).to_wire(), DATA[:99999])])
    ),
    "PUTOBJECTS": lambda site: site.client._calls.request(
        site.client._deadline(), "PUTOBJECTS", "bkt", body=object_batch.pack([("late", DATA[:999])])
    ),
}


@pytest.mark.trouble
@pytest.mark.parametrize("verb", WRITES)
def test_the_horizon_stays_before_a_write_whose_commit_waits(site: SimpleNamespace, verb: str) -> None:
    gate = freeze_commits(site)
    writing = site.group.spawn("write", WRITES[verb], site)
    assert gate.reached.wait(60)
    written_ns = max(it.stat().st_mtime_ns for it in site.folder.glob("disk-*/blocks/*/*"))
    assert not may_drop(site, written_ns)
    gate.open.set()
    writing.join()
    assert may_drop(site, written_ns) and not site.group.error_count


def test_it_stays_before_a_commit_that_may_still_be_applied(site: SimpleNamespace) -> None:
    gate = freeze_commits(site)
    gate.error = errors.Unreachable("the change may or may not have been applied")
    gate.open.set()
    change, written_ns = row_of(upload(site.client)), age_clock.now_ns()
    with pytest.raises(errors.Unreachable):
        site.client.ledger.change(change)
    lapse(site)
    assert not may_drop(site, written_ns)


@pytest.mark.trouble
def test_it_stays_before_a_conversion_whose_record_waits(site: SimpleNamespace) -> None:
    reached, proceed, change = green.Event(), green.Event(), site.services.conversions.change

    def wait(changes):
        if not changes[0][1].is_pending:
            reached.set()
            assert proceed.wait(60)
        return change(changes)

    site.services.conversions.change = wait
    convert(site)
    assert reached.wait(60)
    assert not may_drop(site, age_clock.now_ns())
    proceed.set()


@pytest.mark.trouble
def test_a_long_conversion_holds_it_only_since_its_last_renewal(
    site: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    reached, proceed, rounds = green.Event(), green.Event(), []

    def wait(services, ingest):
        rounds.append(age_clock.now_ns())
        green.sleep(0.01)
        ingest._renewal._renewed -= 3600
        ingest._renewal._step()
        reached.set()
        assert proceed.wait(60)

    monkeypatch.setattr(convert_record, "renew_leases", wait)
    convert(site)
    assert reached.wait(60)
    assert may_drop(site, rounds[0]), "or no member would drop a surplus copy for days"
    proceed.set()


def discard_blocks(site: SimpleNamespace, content: ObjectContent, count: int) -> Stripe:
    services, root = site.services, Coding.parse(content.coding).map
    (stripe,) = stripe_map.decode(root, services.fetcher.branch(root)).stripes
    for block in stripe.blocks[:count]:
        services.local.discard([(block, services.local.run(services.local.store.stat_block, block).token)])
    return stripe


def test_a_lease_runs_from_the_start_of_the_store_not_from_its_end(site: SimpleNamespace) -> None:
    content, gate = upload(site.client), freeze_commits(site)

    def commit() -> None:
        with pytest.raises(errors.TooFewNodes, match="store it again"):
            site.client.ledger.change(row_of(content))

    committing = site.group.spawn("commit", commit)
    assert gate.reached.wait(60)
    (waiting,) = site.services.replicator.uncommitted._waiting.values()
    waiting.ended_at -= 15 * 60  # the node was frozen for that long, after a store of 9 minutes
    waiting.since -= 24 * 60
    discard_blocks(site, content, 4)
    gate.open.set()
    committing.join()
    assert not site.group.error_count


def test_the_stripes_of_a_late_pin_are_checked_again(site: SimpleNamespace) -> None:
    services, stripes = site.services, []
    publish = services.replicated_catalog.publish
    until(lambda: services.audit.has_compared)  # a rebuild waits for that, and the audit is going to be stopped

    def publish_late(pins, quorum):
        (renewal,) = (it for it in services.replicator._renewals if not it.is_closed)
        renewal.started -= 24 * 60  # however much of that the store itself took
        services.audit.stop()
        stripes.append(discard_blocks(site, SimpleNamespace(coding=str(pins[0].coding)), 2))
        return publish(pins, quorum)

    services.replicated_catalog.publish = publish_late
    site.client.store(io.BytesIO(DATA), name="film")
    assert all(len(it) >= 2 for it in services.stripes.here.locate(stripes[0].leaves, renew=False))


def test_each_upload_of_the_same_content_counts_until_its_own_commit(site: SimpleNamespace) -> None:
    first, second = upload(site.client), upload(site.client)
    assert first == second
    site.client.ledger.change(row_of(first))
    site.client.ledger.change(Txn(((KEY, None),)))
    lapse(site)
    discard_blocks(site, second, 4)
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        site.client.ledger.change(row_of(second))


def test_an_object_from_the_command_line_is_not_checked_again_at_its_next_change(site: SimpleNamespace) -> None:
    site.client.store(io.BytesIO(DATA), name="s3://bkt/late")
    assert site.client.ledger.rows_at([KEY]) != [None] and not site.services.replicator.uncommitted


def lapse(site: SimpleNamespace) -> None:
    """Let the uploads so far look as if their gateway had been frozen for a minute."""
    for it in site.services.replicator.uncommitted._waiting.values():
        it.active_at -= 60


@pytest.mark.trouble
@pytest.mark.parametrize("lost", [1, 2, 4])
def test_a_gateway_that_comes_back_late_has_its_content_confirmed(site: SimpleNamespace, lost: int) -> None:
    content, written_ns = upload(site.client), age_clock.now_ns()
    lapse(site)
    assert may_drop(site, written_ns), "an upload that was abandoned holds nothing up"
    services, stripe = site.services, discard_blocks(site, content, lost)
    if lost == 4:
        with pytest.raises(errors.TooFewNodes, match="store it again"):
            site.client.ledger.change(row_of(content))
        assert site.client.ledger.rows_at([KEY]) == [None]
        assert not services.replicator.uncommitted, "or a damaged object with this content could never be changed"
        return
    services.audit.stop()
    site.client.ledger.change(row_of(content))
    # The write quorum asks for the loss of one disk to be survived, which the stripe does unless two blocks are gone.
    copies = services.stripes.here.locate(stripe.leaves, renew=False)
    assert [len(it) >= 2 for it in copies] == [lost == 2] * 2


@pytest.mark.trouble
def test_with_a_frozen_leader(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, cluster__parity="2+1", cluster__replicas="2")
    for it in cluster:
        it.is_warm = False
    with cluster, closing(green.Group("test")) as group:
        cluster[0].cli("s3", "mb", "bkt")
        options = cluster[1].options | {"node.name": "own", "node.data_dir": f"{tmp_path}/own"}
        node = Node(load(None, [*map("=".join, options.items()), "node.listen=127.0.0.1:0"], {}))
        node.start()
        try:
            services = node.services
            until(lambda: len(services.ledger.status().voters) == 3 and services.ledger.status().leader)
            leader = next(it for it in cluster if it.name == services.cluster.name_of(services.ledger.status().leader))
            with NodeClient(node.control_path) as client:
                change, stored_at = row_of(upload(client)), time.monotonic()
                leader.signal(signal.SIGSTOP)
                committing = group.spawn("commit", client.ledger.change, change)  # its outcome may be unknown
                while not committing.dead:
                    committing.join(0.1)
                    is_protected = time.monotonic() - services.replicator.oldest_store_s() < stored_at
                    assert is_protected or client.ledger.rows_at([KEY]) != [None]
        finally:
            node.stop()
