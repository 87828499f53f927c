"""A move from MinIO by a mirror, against `rclone sync` from the same MinIO to another new node."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.table import Goal, Series, bytes_of_work
from devtools.harness import minio
from devtools.harness.mirror import Site
from devtools.harness.processes import Cost, measure, measure_call
from devtools.harness.s3 import ACCESS, SECRET, S3Client
from devtools.harness.s3_source import follow_s3

LARGE_OBJECTS = 8
SMALL_BYTES = 4096
TRANSFERS = 16
"""As many as the mirror has. rclone's default is 4."""


def mirror_s3(bench: Bench) -> None:
    """Measure the first copy of large and of small objects."""
    if not (shutil.which("minio") and shutil.which("rclone")):
        print("mirror_s3 needs minio and rclone on PATH")
        return
    for name, count, size, work in (
        ("large", LARGE_OBJECTS, bench.size // LARGE_OBJECTS, bytes_of_work(bench.size)),
        ("small", int(bench.tree_work.amount), SMALL_BYTES, bench.tree_work),
    ):
        series = Series(f"mirror from MinIO, {name} objects", work, "rclone sync", Goal("<=", 1.0, True))
        with bench.run_dir() as folder, minio.running(folder) as port:
            _fill(S3Client([port]), count, size)
            for _ in range(bench.runs):
                with bench.run_dir() as run_dir:
                    bench.warm()
                    reference = _rclone(run_dir, port)
                with bench.run_dir() as run_dir:
                    bench.warm()
                    series.add(_mirror(run_dir, port, count), reference.seconds)
        bench.add(series.row("from `mirror add` until the copy is complete"))


def _fill(s3: S3Client, count: int, size: int) -> None:
    s3("PUT", "/bench")
    with ThreadPoolExecutor(4) as pool:
        if set(pool.map(lambda it: s3("PUT", f"/bench/{it}", os.urandom(size)).status, range(count))) != {200}:
            raise RuntimeError("MinIO refused an object")


def _mirror(folder: Path, port: int, count: int) -> Cost:
    with Site(folder / "mirror") as site:
        cost = measure_call(lambda: follow_s3(site, f"http://127.0.0.1:{port}", wait_s=1800), pids(site.cluster))
        if (state := site.client.mirrors()[0]).objects != count:
            raise RuntimeError(f"the copy is incomplete: {state}")
        return cost


def _rclone(folder: Path, port: int) -> Cost:
    with Site(folder / "target") as site:
        site.do("PUT", "/bench")
        (config := folder / "rclone.conf").write_text("".join(
            f"[{name}]\ntype = s3\nprovider = Minio\nendpoint = http://127.0.0.1:{at}\naccess_key_id = {access}\n"
            f"secret_access_key = {SECRET}\n"
            for name, at, access in (("old", port, ACCESS), ("new", site.port, site.access))
        ))
        return measure([
            "env", "-i", "AWS_EC2_METADATA_DISABLED=true", f"HOME={folder}", f"PATH={os.environ['PATH']}", "rclone",
            f"--config={config}", f"--transfers={TRANSFERS}", "sync", "old:bench", "new:bench",
        ])
