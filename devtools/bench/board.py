"""Measures the memory of a backup on a node that finds a limit of 512 MiB. The limit is shown to it, not enforced."""

import functools
import hashlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from devtools.bench.bench import Bench, pids
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import MIB, peak_mib, reset_peak
from devtools.harness.s3 import S3Client, S3Response, make_key

LIMIT_BYTES = 512 * MIB
GOAL = Goal("<=", 350)
"""The rest is for the operating system."""
PART_BYTES, CLIENTS = 16 * MIB, 10
PATH = "/backup/object"
_SHOW_LIMIT = (
    f"mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup && mkdir memory && echo {LIMIT_BYTES} | "
    'tee memory.max > memory/memory.limit_in_bytes && cd / && exec "$@"'
)
"""Runs in a mount namespace of its own, and serves both versions of cgroups."""


def board(bench: Bench) -> None:
    """Upload an object in parts to four disks at 3+1, and download it, also without one of the disks."""
    for label, prefix in (("512 MiB", ["unshare", "-rm", "sh", "-c", _SHOW_LIMIT, "sh"]), ("no limit", [])):
        peaks = zip(*(_peaks(bench, prefix) for _ in range(bench.runs)), strict=True)
        for step, values in zip(("upload", "download", "download without a disk"), peaks, strict=True):
            bench.add(BenchRow(f"{label}: {step}", "MiB", values, GOAL if prefix else None))


def _peaks(bench: Bench, prefix: list[str]) -> list[float]:
    def peak(step: Callable[[], None]) -> float:
        reset_peak(pids(cluster)[0])
        step()
        return peak_mib(pids(cluster)[0])

    with bench.run_dir() as folder:
        for disk in (disks := [folder / name for name in "abcd"]):
            disk.mkdir()
        options = {"storage__disks": ",".join(map(str, disks)), "s3__listen": f"127.0.0.1:{(port := free_port())}"}
        cluster, backup = Cluster(folder, 1, cluster__parity="3+1", **options), _Backup(port, bench.size)
        cluster[0].prefix = prefix
        with cluster:
            make_key(cluster[0].control)
            peaks = [peak(backup.upload), peak(backup.download)]
            disks[0].rename(folder / "pulled")
            return [*peaks, peak(backup.download)]


class _Backup:
    def __init__(self, port: int, size: int) -> None:
        self._s3 = S3Client([port])
        self._digests = [b""] * max(1, size // PART_BYTES)

    def upload(self) -> None:
        _checked(self._s3("PUT", "/backup"))
        upload = {"uploadId": _checked(self._s3("POST", PATH, query={"uploads": ""})).texts("UploadId")[0]}
        with ThreadPoolExecutor(CLIENTS) as threads:
            parts = "".join(threads.map(functools.partial(self._put_part, upload), range(len(self._digests))))
        _checked(self._s3("POST", PATH, f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode(), upload))

    def _put_part(self, upload: dict[str, str], index: int) -> str:
        self._digests[index] = hashlib.sha256(data := os.urandom(PART_BYTES)).digest()
        etag = _checked(self._s3("PUT", PATH, data, upload | {"partNumber": str(index + 1)})).headers["ETag"]
        return f"<Part><PartNumber>{index + 1}</PartNumber><ETag>{etag}</ETag></Part>"

    def download(self) -> None:
        with ThreadPoolExecutor(CLIENTS) as threads:
            if list(threads.map(self._get_part, range(len(self._digests)))) != self._digests:
                raise RuntimeError("the download differs from the upload")

    def _get_part(self, index: int) -> bytes:
        headers = {"Range": f"bytes={index * PART_BYTES}-{(index + 1) * PART_BYTES - 1}"}
        return hashlib.sha256(_checked(self._s3("GET", PATH, headers=headers)).body).digest()


def _checked(response: S3Response) -> S3Response:
    if response.status not in (200, 206):
        raise RuntimeError(f"a request has failed: {response.outcome}")
    return response
