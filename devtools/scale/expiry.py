"""Measures a lifecycle rule and the versions of one key, on a node whose ledger is filled while it is stopped."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from devtools.scale.measure import ScaleRow, seconds_of
from devtools.scale.prefill import fill_objects, fill_versions
from devtools.scale.real_store import Store, running

RULE = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
    b"<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
)
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def lifecycle(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Expire all objects. The pass follows a start, whose own work counts too."""
    with running(folder, 1) as store:
        node = store.cluster[0]
        node.stop()
        fill_objects(node.data_dir, "bench", objects)
        node.start()
        store.await_idle()
        assert store.s3("PUT", "/bench", RULE, {"lifecycle": ""}).status == 200
        node.stop()
        cpu_s = node.start().cpu_s()
        while store.s3("GET", "/bench", query={"max-keys": "1"}).texts("}Key"):
            time.sleep(1)
        yield ScaleRow("lifecycle: expired for each CPU second", objects, objects / (node.cpu_s() - cpu_s), "objects")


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
