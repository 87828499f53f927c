"""Gives MinIO the load of `real_store.one_machine`, on four directories with one parity block."""

import os
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from devtools.harness import minio
from devtools.scale.blocks import SLOW_S
from devtools.scale.bucket_load import SMALL_BYTES, BucketLoad
from devtools.scale.measure import MIB, ScaleRow, seconds_of
from devtools.scale.real_store import SAMPLE

SETTINGS = {"MINIO_STORAGE_CLASS_STANDARD": "EC:1", "MINIO_CI_CD": "1"}
"""The second lets it use directories of the root file system."""


def one_machine(folder: Path, objects: int) -> Iterator[ScaleRow]:
    """Measure PUTs, a listing, a start after `kill -9`, and the repair of a disk."""
    if not shutil.which("minio"):
        print(minio.MISSING)
        return
    running = partial(minio.running, folder, SETTINGS, "disk{1...4}")
    try:
        with running() as port:
            load = BucketLoad(port)
            assert load.s3("PUT", "/bench").status == 200
            load.fill(objects, 3 * MIB)
            load.age(objects)
            put_s = seconds_of(partial(load.send, "PUT", range(objects, objects + SAMPLE), SMALL_BYTES))
            yield ScaleRow("MinIO: PUTs", objects, SAMPLE / put_s, "1/s")
            yield ScaleRow("MinIO: a page of 1,000 keys", objects, load.list_ms(), "ms")
        begin = time.monotonic()
        with running() as port:
            BucketLoad(port).read_and_write()
            yield ScaleRow("MinIO: reads and writes after kill -9", objects, time.monotonic() - begin, "s")
        keys = len(os.listdir(bucket := folder / "disk4" / "bench"))
        shutil.rmtree(bucket.parent)
        with running():
            begin = time.monotonic()
            while not bucket.exists() or len(os.listdir(bucket)) < keys:
                assert time.monotonic() < begin + 3 * SLOW_S
                time.sleep(1 + keys / 50_000)
            yield ScaleRow("MinIO: an empty disk is filled", objects, time.monotonic() - begin, "s")
    finally:
        shutil.rmtree(folder)
