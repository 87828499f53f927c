"""Measures a lifecycle rule and the versions of one key, on a node whose ledger is filled while it is stopped."""

import bisect
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.s3 import key_of
from devtools.harness.cluster import wait_until
from devtools.scale.bucket_load import SMALL_BYTES
from devtools.scale.measure import ScaleRow, seconds_of
from devtools.scale.prefill import fill_objects, fill_versions
from devtools.scale.real_store import SAMPLE, Store, running

RULE = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
    b"<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
)
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def lifecycle(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Expire all objects: the first ones beside a writer, the others alone."""
    def put_s() -> float:
        return seconds_of(lambda: store.send("PUT", [f"~{os.urandom(8).hex()}" for _ in range(SAMPLE)], SMALL_BYTES))

    def left() -> float:
        first = store.s3("GET", "/bench", query={"max-keys": "1"}).texts("}Key")[0]
        return objects - bisect.bisect_left(keys, first)

    keys = sorted(map(key_of, range(objects)))
    with running(folder, 1) as store:
        node = store.cluster[0]
        node.stop()
        fill_objects(node.data_dir, "bench", objects)
        node.start()
        store.await_idle()
        alone_s = put_s()
        assert store.s3("PUT", "/bench", RULE, {"lifecycle": ""}).status == 200
        node.stop()
        node.start()
        wait_until(lambda: left() < objects, 60, "the rule is applied")
        yield ScaleRow("lifecycle: speed of other PUTs meanwhile", objects, alone_s / put_s(), "times")
        count, cpu_s = left(), node.cpu_s()
        if not count:  # a small bucket is empty before the writer is done
            return
        while left():
            time.sleep(1)
        yield ScaleRow("lifecycle: expired for each CPU second", objects, count / (node.cpu_s() - cpu_s), "objects")


def versions(folder: Path, count: int) -> Iterator[ScaleRow]:
    """Read the newest and the two oldest versions of a key."""
    with running(folder, 1) as store:
        node = store.cluster[0]
        assert store.s3("PUT", "/bench", VERSIONING, {"versioning": ""}).status == 200
        node.stop()
        fill_versions(node.data_dir, "bench", "key", count)
        node.start()
        newest = store.s3("PUT", "/bench/key", b"newest").headers["x-amz-version-id"]
        store.await_idle()
        for title, id in (("the newest", newest), ("null", "null"), ("another server's ID", "foreign-2")):
            yield ScaleRow(f"versions: GET of {title}", count, _get_ms(store, id), "ms")


def _get_ms(store: Store, id: str) -> float:
    def get() -> None:
        assert store.s3("GET", "/bench/key", query={"versionId": id}).status == 200

    return 1000 * statistics.median(seconds_of(get) for _ in range(101))
