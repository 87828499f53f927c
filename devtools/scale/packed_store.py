"""Takes one machine with many small objects through its life: it is filled, aged, killed, scrubbed and compacted."""

import contextlib
import hashlib
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from devtools.harness.cluster import Node
from devtools.scale.background import SLOW_S
from devtools.scale.bucket_load import SMALL_BYTES
from devtools.scale.measure import MIB, ScaleRow, seconds_of
from devtools.scale.prefill import fill_packs
from devtools.scale.real_store import SAMPLE, Figure, Store, four_disks
from p2pfs.buckets.rows import OBJECT
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.ledger.rows import RowKey
from p2pfs.protocol import object_batch

WRITERS = 8
GRACE_S = 60


def packed_store(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure four disks with 3+1. Of the oldest 6 % of the objects, a third is overwritten and a third deleted."""
    with four_disks(folder) as store:
        for what, value, unit, note in _life(store, objects):
            yield ScaleRow(f"packs: {what}", objects, value, unit, note)


def _life(store: Store, objects: int) -> Iterator[Figure]:
    node, old = store.cluster[0], range(objects * 6 // 100)
    overwritten, deleted = old[::3], old[1::3]
    yield "fill the stopped node", seconds_of(partial(_fill, node, objects)), "s", ""
    yield _step(node.start(), "the first audit", store.await_healthy)
    yield _step(node, "until it is idle", store.await_quiet)  # it still has to write the ledger's text copy
    yield _space(store, "when filled", objects)
    yield _step(node, "overwrite", partial(_overwrite, node, overwritten))
    yield _step(node, "delete", partial(store.delete, [*map(_key, deleted)]))
    yield _step(node, "until it has caught up", store.await_healthy)
    node.kill()
    node.options["storage.gc_grace"] = f"{GRACE_S}s"
    yield "ready after kill -9", node.start().ready_s, "s", ""
    yield _step(node, "until it is healthy", store.await_healthy)
    yield _step(node, "scrub", partial(_scrub, node, objects - len(deleted)))
    time.sleep(GRACE_S)
    yield _step(node, "gc", partial(node.cli, "gc", timeout=SLOW_S))
    yield _step(node, "compaction", partial(_await_compaction, node, len(deleted) * SMALL_BYTES))
    yield _space(store, "at the end", objects - len(deleted))
    for number in (random.choice(it) for it in (old, range(objects)) for _ in range(SAMPLE)):
        response = store.s3("GET", f"/bench/{_key(number)}")
        expected = _content(number, "second" if number in overwritten else "first")
        assert response.status == 404 if number in deleted else response.body == expected, number


def _step(node: Node, what: str, action: Callable[[], object]) -> Figure:
    cpu_s, seconds = node.cpu_s(), seconds_of(action)
    return what, seconds, "s", f"{node.cpu_s() - cpu_s:.0f} CPU s, {node.memory('VmHWM') // MIB} MiB at most"


def _key(number: int) -> str:
    return f"{number:08}"


def _content(number: int, version: str) -> bytes:
    return hashlib.shake_128(f"{version} {number}".encode()).digest(SMALL_BYTES)


def _fill(node: Node, objects: int) -> None:
    """A running node would take several hours for 10^7."""
    id = node.status()["id"]
    node.stop()
    contents = ((RowKey(OBJECT, "bench", _key(it)), _content(it, "first")) for it in range(objects))
    fill_packs(node.data_dir, id, node.options["storage.disks"].split(","), contents)


def _overwrite(node: Node, numbers: range) -> None:
    """Send batches, as `p2pfs-cli store DIRECTORY --name s3://...` does."""
    def send(first: int) -> None:
        batch = [(_key(it), _content(it, "second")) for it in numbers[first : first + object_batch.MAX_ITEMS]]
        with pool.connection(Deadline(SLOW_S)) as connection:
            connection.request("PUTOBJECTS", "bench", body=object_batch.pack(batch))

    with contextlib.closing(Pool(str(node.control), None)) as pool, ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(send, range(0, len(numbers), object_batch.MAX_ITEMS)))


def _scrub(node: Node, blocks: int) -> None:
    (result,) = node.json("scrub", "--wait", timeout=SLOW_S)
    assert result["blocks"] >= blocks and not result["bad_blocks"], result


def _await_compaction(node: Node, left_bytes: int) -> None:
    """Wait until little is left to free, or nothing has been freed for a while."""
    last = None
    while left_bytes < (now := sum(it["reclaimable_bytes"] for it in node.json("disk", "ls"))) != last:
        last = now
        time.sleep(GRACE_S)


def _space(store: Store, when: str, objects: int) -> Figure:
    files = {it: it.stat().st_blocks * 512 for it in store.cluster.folder.rglob("*") if it.is_file()}
    packs = [size for path, size in files.items() if path.suffix == ".pack"]
    note = f"{len(packs)} packs, and {(sum(files.values()) - sum(packs)) // objects} B of metadata for each object"
    return f"space ÷ size {when}", sum(packs) / objects / SMALL_BYTES, "times", note
