"""Measures the catalog by number of pins: on its own, during anti-entropy, and inside a node."""

import os
import shutil
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster, Node
from devtools.scale.measure import MIB, ScaleRow, Span, seconds_of
from devtools.scale.prefill import ROOTS, fill_pins, make_pins
from p2pfs import Client
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import PARTITIONS, Pin
from p2pfs.catalog.verbs import RecordDigests
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol import wire

STORES = 100
DIFFERENCES = (1, 100, 1000)


def catalog(folder: Path, pins: int) -> Iterator[ScaleRow]:
    """Measure direct calls to the catalog, as its thread makes them."""
    folder.mkdir()
    try:
        db = Catalog(folder / "catalog.sqlite")
        db.attach_journal(folder / "catalog.jsonl")
        roots = [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(min(ROOTS, pins))]
        batch = max(250, pins // PARTITIONS)  # as when a new node syncs from a peer
        with Span() as span:
            for start in range(0, pins, batch):
                db.merge(make_pins(min(batch, pins - start), roots, start))
        yield ScaleRow("catalog: a pin of many that come from a peer", pins, 1e6 * span.cpu_s / pins, "us CPU",
                  f"{batch:,} at a time")
        with Span() as span:
            for pin in make_pins(100, roots, pins):
                db.merge([pin])
        yield ScaleRow("catalog: a pin that comes alone", pins, 1e4 * span.cpu_s, "us CPU")
        pages = 0
        with Span() as span:
            after: Pin | None = None
            while page := db.pins(after):
                after, pages = page[-1], pages + 1
        yield ScaleRow("catalog: all pins, newest first", pins, span.cpu_s, "s CPU",
                  f"{pages} pages, memory +{span.memory_bytes / MIB:.1f} MiB")
        with Span() as span:
            for _ in range(1000):
                db.digests()
        yield ScaleRow("catalog: DIGESTS", pins, 1000 * span.cpu_s, "us CPU")
        with Span() as span:
            for number in range(100):
                db.find_name(f"some/folder/of-files/file-{number:07}.bin")
        yield ScaleRow("catalog: a pin by name", pins, 1e4 * span.cpu_s, "us CPU")
        db.compact_journal()
        for differences in DIFFERENCES:
            if differences <= pins:
                yield _comparison(db, pins, differences)
        with Span() as span:
            db.close()
            db = Catalog(folder / "catalog.sqlite")
            db.attach_journal(folder / "catalog.jsonl")
            db.newest_stamp()
        size = (folder / "catalog.sqlite").stat().st_size
        yield ScaleRow("catalog: closed and opened", pins, span.cpu_s, "s CPU", f"{size / MIB:.0f} MiB on disk")
        db.close()
    finally:
        shutil.rmtree(folder)


def _comparison(db: Catalog, pins: int, differences: int) -> ScaleRow:
    """Measure anti-entropy traffic and CPU at both ends when a peer lacks records spread over all partitions."""
    size = 0
    with Span() as span:
        for number in range(min(differences, PARTITIONS)):
            ours = db.bucket_digests(number)
            # what the peer would read from its own catalog
            theirs = set(list(ours)[max(1, differences // PARTITIONS):])
            body = b"".join(theirs)
            records, _ = db.differences(number, RecordDigests.from_body(body))
            response = wire.dump_json([record.to_wire() for record in records])
            size += len(body) + len(response)
            for row in wire.parse_json(response, list):
                Pin.from_wire(row)
    return ScaleRow(f"catalog: comparison, {differences:,} records lacking", pins, span.cpu_s, "s CPU",
               f"both ends, without merging; {size / MIB:.2f} MiB")


def node(folder: Path, pins: int) -> Iterator[ScaleRow]:
    """Measure a node with many pins: startup, small stores, `ls`, and stores while the journal is being rewritten."""
    folder.mkdir()
    try:
        with Cluster(folder, 1, repair__audit_interval="30d", storage__scrub_period="365d") as cluster:
            one = cluster[0]
            one.stop()
            with Span() as span:
                fill_pins(one.data_dir, pins)
            one.start()
            while_rewritten = _stores(one, folder, STORES)  # the journal lacks the pins added directly
            yield ScaleRow("node: start to READY", pins, one.ready_s, "s", f"laid out in {span.seconds:.0f} s")
            one.cli("audit", "--wait", timeout=3600)
            _wait_journal(one, pins)
            idle = one.memory() / MIB
            cpu_s = one.cpu_s()
            times = _stores(one, folder, STORES)
            yield ScaleRow("node: store of a 1 KiB file", pins, 1000 * (one.cpu_s() - cpu_s) / STORES, "ms CPU",
                      f"wall, median of {STORES}: {1000 * statistics.median(times):.1f} ms, slowest "
                      f"{1000 * max(times):.0f}")
            yield ScaleRow("node: the same at the start, slowest", pins, 1000 * max(while_rewritten), "ms",
                      "the journal is written anew, all pins are walked")
            with Client(str(one.control)) as client:
                yield ScaleRow("node: status", pins, 1000 * statistics.median(
                    seconds_of(client.status) for _ in range(STORES)), "ms")
                cpu_s, begin = one.cpu_s(), time.monotonic()
                rows = sum(1 for _ in client.pins())
                yield ScaleRow("node: ls", rows, time.monotonic() - begin, "s",
                          f"node's CPU {one.cpu_s() - cpu_s:.1f} s, its memory {one.memory() / MIB - idle:+.1f} MiB")
                cpu_s = one.cpu_s()
                client.audit(wait=True)
                yield ScaleRow("node: audit", pins, one.cpu_s() - cpu_s, "s CPU",
                          f"memory {one.memory() / MIB:.0f} MiB, peak {one.memory('VmHWM') / MIB:.0f}")
    finally:
        shutil.rmtree(folder)


def _stores(one: Node, folder: Path, count: int) -> list[float]:
    times = []
    with Client(str(one.control)) as client:
        for _ in range(count):
            path = folder / "small"
            path.write_bytes(os.urandom(1024))
            times.append(seconds_of(lambda path=path: client.store(path)))  # type: ignore[misc]
            path.unlink()
    return times


def _wait_journal(one: Node, pins: int) -> None:
    """Wait until the rewritten journal has replaced the old one."""
    end = time.monotonic() + 600
    while (one.data_dir / "catalog.jsonl").stat().st_size < 100 * pins:
        if time.monotonic() > end:
            raise TimeoutError("the journal was not written anew")
        time.sleep(0.1)
