"""The jobs of the comparison. Each checks what it stored or read, so that an error yields no figure."""

import contextlib
import filecmp
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from devtools.bench.machine import random_file, taken_bytes
from devtools.competitors.base import BUCKET, Competitor
from devtools.competitors.conditions import Profile
from devtools.competitors.programs import find, output
from devtools.harness.processes import MIB, measure_call

GIB = 1024 * MIB
CONNECTIONS = 32
MAX_PUT_RATE = 8000
"""Requests are signed in advance, enough for this many a second."""
DRAIN_S = 30
"""How long the last PUTs may take to be answered."""
AFTERWARDS_S = 15
WRK_SCRIPT = Path(__file__).with_name("small.lua")


class Job(NamedTuple):
    """One row of the table."""

    title: str
    method: str
    client: str
    object_bytes: int = 0
    """0 for the large object."""
    needs: str = ""
    """The job that writes what this one reads."""


JOBS = {
    "up": Job("aws s3 cp up", "PUT", "aws"),
    "down": Job("aws s3 cp down", "GET", "aws", needs="up"),
    "put": Job("large PUT", "PUT", "curl"),
    "get": Job("large GET", "GET", "curl", needs="put"),
    "parts": Job("large PUT in parts", "PUT", "rclone"),
    "put256k": Job("256 KiB PUT", "PUT", "wrk", 256 * 1024),
    "get256k": Job("256 KiB GET", "GET", "wrk", 256 * 1024, "put256k"),
    "put1m": Job("1 MiB PUT", "PUT", "wrk", MIB),
    "get1m": Job("1 MiB GET", "GET", "wrk", MIB, "put1m"),
    "put4k": Job("4 KiB PUT", "PUT", "wrk", 4096),
    "get4k": Job("4 KiB GET", "GET", "wrk", 4096, "put4k"),
}


class Sample(NamedTuple):
    """The figures of one run of a job."""

    rate: float
    """MB/s for the large object, otherwise requests a second."""
    cpu: float
    """Of all server processes: seconds a GiB for the large object, otherwise milliseconds a request."""
    event_loop: float | None
    """The part of `cpu` that the busiest event loop used."""
    peak_mib: float
    """Of the largest node, with its child processes."""
    stored: float | None = None
    """Bytes on the disks for each byte of a large upload."""
    afterwards: float | None = None
    """The CPU time in the AFTERWARDS_S after an upload, including that of idling, divided by the upload's."""


class Round:
    """Runs jobs with content that is new in each round, and the same for all its systems."""

    def __init__(self, folder: Path, size_bytes: int, seconds: int) -> None:
        self._folder = folder
        self._size_bytes = size_bytes
        self._seconds = seconds

    def run(self, system: Competitor, job: Job) -> Sample:
        """Run a job, after the one that it needs. Raises RuntimeError if a request fails or content differs."""
        return self._small(system, job) if job.object_bytes else self._large(system, job)

    def _large(self, system: Competitor, job: Job) -> Sample:
        # A file for each client, or p2pfs would deduplicate the second upload.
        size = self._size_bytes // system.size_divisor
        file = self._folder / f"{job.client}-{size}"
        if not file.exists():
            random_file(file, size)
        transfer = {"aws": _aws, "curl": _curl, "rclone": _rclone}[job.client]
        before = _disk_bytes(system.folder)
        sample = _measure(system, job, lambda: transfer(system, job.method, file))
        if job == JOBS["up"] and system.waits_afterwards:
            later = measure_call(lambda: time.sleep(AFTERWARDS_S), system.pids())
            sample = sample._replace(afterwards=later.cpu_s / (sample.cpu * size / GIB))
        if job.method == "PUT":
            sample = sample._replace(stored=(_disk_bytes(system.folder) - before) / size)
        if job not in (JOBS["put"], JOBS["up"]):  # whose objects must stay unread until the GET
            _verify(system, file)
        if job == JOBS["down"]:
            is_equal = filecmp.cmp(file, copy := file.with_name("copy"), shallow=False)
            copy.unlink()
            if not is_equal:
                raise RuntimeError("other content came back")
        return sample

    def _small(self, system: Competitor, job: Job) -> Sample:
        prefix, is_put = f"{job.object_bytes}/", job.method == "PUT"
        keys = [f"{prefix}{it}" for it in range(MAX_PUT_RATE * self._seconds)] if is_put else _list(system, prefix)
        heads = self._folder / "heads"
        heads.write_bytes("|".join(_head(system, job, f"{BUCKET}/{key}") for key in keys).encode())

        def load() -> tuple[float, float]:
            limit_s = self._seconds + (DRAIN_S if is_put else 0)
            printed = output("wrk", "--threads=1", f"--connections={CONNECTIONS}", f"--duration={limit_s}",
                             "--timeout=60", f"--script={WRK_SCRIPT}", system.url(job.method), "--",
                             str(heads), str(job.object_bytes if is_put else 0), str(self._seconds))
            return wrk_result(printed, job, len(keys))

        return _measure(system, job, load)


def wrk_result(printed: str, job: Job, key_count: int) -> tuple[float, float]:
    """Return the requests and seconds of a run of wrk. Raises RuntimeError if the figure is void."""
    summary = json.loads(printed.splitlines()[-1])
    requests = summary["requests"]
    if summary["errors"] or not requests:
        raise RuntimeError(f"{summary['errors']} of {requests} requests failed\n{printed}")
    if job.method == "PUT" and requests + CONNECTIONS >= key_count:
        raise RuntimeError("keys were used twice: raise MAX_PUT_RATE")
    if job.method == "GET" and summary["bytes"] < requests * job.object_bytes:
        raise RuntimeError(f"responses were too short\n{printed}")
    return requests, summary["microseconds"] / 1e6


def _measure(system: Competitor, job: Job, work: Callable[[], tuple[float, float | None]]) -> Sample:
    """Measure `work`, which returns its bytes or requests, and its seconds if the client reports them."""
    os.sync()  # so that the dirty pages of one job do not slow the next
    results = []
    before_s = system.event_loops_s()
    profile = Profile.of(system.pids(), system.folder) if system.conditions.is_profiled and before_s else None
    cost = measure_call(lambda: results.append(work()), system.pids())
    after_s = system.event_loops_s()
    amount, seconds = results[0]
    rate_unit, cpu_unit = (1, 1000) if job.object_bytes else (1e6, GIB)
    if profile is not None:
        lines = Profile.of(system.pids(), system.folder).lines_since(profile, cpu_unit / amount)
        unit = "1,000 requests" if job.object_bytes else "GiB"
        print(f"{system.name}, {job.title}: CPU seconds and calls for each {unit}", *lines, sep="\n", file=sys.stderr)
    event_loop = max(((it - before_s.get(id, 0)) * cpu_unit / amount for id, it in after_s.items()), default=None)
    return Sample(amount / rate_unit / (seconds or cost.seconds), cost.cpu_s * cpu_unit / amount, event_loop,
                  cost.daemon_mib)


def _curl(system: Competitor, method: str, file: Path) -> tuple[int, float]:
    path = f"{BUCKET}/{file.name}"
    options = [word for name, value in system.sign(method, path).items() for word in ("--header", f"{name}: {value}")]
    options += ["--upload-file", str(file)] if method == "PUT" else []
    options += ["--cacert", str(system.certificate)] if system.has_tls else []
    status, up, down, seconds = output(
        "curl", "--disable", "--silent", "--show-error", "--http1.1", "--noproxy", "*", "--output", os.devnull,
        "--write-out", "%{http_code} %{size_upload} %{size_download} %{time_total}", *options,
        system.url(method) + path,
    ).split()
    size = int(up if method == "PUT" else down)
    if status != "200" or size != file.stat().st_size:
        raise RuntimeError(f"status {status} after {size} bytes")
    return size, float(seconds)


def _aws(system: Competitor, method: str, file: Path) -> tuple[int, None]:
    """With its defaults: ten parts or ranges of 8 MiB at a time."""
    remote, copy = f"s3:/{BUCKET}/{file.name}", file.with_name("copy")
    output(
        "env", "-i", "AWS_EC2_METADATA_DISABLED=true", f"HOME={system.folder}", "AWS_DEFAULT_REGION=p2pfs",
        f"AWS_ACCESS_KEY_ID={system.access}", f"AWS_SECRET_ACCESS_KEY={system.secret}", find("aws"),
        f"--endpoint-url={system.url(method)}", *([f"--ca-bundle={system.certificate}"] if system.has_tls else []),
        "s3", "cp", "--only-show-errors", *([str(file), remote] if method == "PUT" else [remote, str(copy)]),
    )
    return file.stat().st_size, None


def _rclone(system: Competitor, method: str, file: Path) -> tuple[int, None]:
    """Upload four parts of 5 MiB at a time, its default, but without first reading the whole file for its MD5."""
    output(
        "env", "-i", "AWS_EC2_METADATA_DISABLED=true", f"HOME={system.folder}", find("rclone"), "copyto",
        "--config=", "--retries=1", "--low-level-retries=1", "--no-check-dest", "--s3-no-check-bucket",
        "--s3-provider=Other", "--s3-region=p2pfs", f"--s3-endpoint={system.url(method)}",
        f"--s3-access-key-id={system.access}", f"--s3-secret-access-key={system.secret}",
        "--s3-upload-cutoff=0", "--s3-disable-checksum",
        *([f"--ca-cert={system.certificate}"] if system.has_tls else []), str(file), f":s3:{BUCKET[1:]}/{file.name}",
    )
    return file.stat().st_size, None


def _verify(system: Competitor, file: Path) -> None:
    with system.open("GET", f"{BUCKET}/{file.name}") as response, file.open("rb") as source:
        while (expected := source.read(MIB)) == response.read(MIB):
            if not expected:
                return
    raise RuntimeError("other content came back")


def _head(system: Competitor, job: Job, path: str) -> str:
    fields = system.sign(job.method, path) | ({"content-length": str(job.object_bytes)} if job.method == "PUT" else {})
    lines = [f"{job.method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "\r\n"]
    return "\r\n".join(lines)


def _list(system: Competitor, prefix: str) -> list[str]:
    keys = [prefix]
    while page := system.request("GET", BUCKET, query={"prefix": prefix, "marker": keys[-1]}).texts("}Key"):
        keys += page
    return keys[1:]


def _disk_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += taken_bytes(Path(parent, name))
    return total
