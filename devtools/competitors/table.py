"""The results of the comparison: a table of figures, and one of ratios beside the wanted values."""

import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from devtools.competitors.base import Competitor
from devtools.competitors.footprint import SIZES_KIB, Footprint
from devtools.competitors.jobs import AFTERWARDS_S, JOBS, Sample
from devtools.competitors.minio import MinioDisks, MinioTls
from devtools.competitors.p2pfs_cluster import P2pfs, P2pfsDisks, P2pfsTls, PreviousDisks, PreviousTls
from devtools.harness.processes import MIB

LAYOUTS = ((P2pfsTls, MinioTls, PreviousTls), (P2pfsDisks, MinioDisks, PreviousDisks))
WANTED_AGAINST_MINIO = {"up": 0.95, "down": 1.0, "get": 1.0, "get256k": 1.0, "get4k": 1.2, "put": 0.95, "parts": 0.95}
WANTED_CPU_AGAINST_MINIO = {
    "up": (1.1, 1.5), "down": (1.0, 1.1), "put": (1.2, 1.5), "get": (1.0, 1.1), "put256k": (1.0, 1.1),
    "get256k": (1.0, 1.1),
}
"""With SHA extensions, and without."""
WANTED_AGAINST_FASTEST = {"get": 1.2, "put256k": 1.0, "get256k": 1.0, "put4k": 1.5, "get4k": 1.0}
WANTED_EVENT_LOOP_S = {"up": 1.5, "down": 0.85}
WANTED_AFTERWARDS = 0.05
WANTED_PEAK_MIB = 250
AFTERWARDS = f"CPU time in the {AFTERWARDS_S} s after the upload, as a share of its own"


@dataclass
class Result:
    """The samples of one system, by job."""

    system: type[Competitor]
    version: str
    size_bytes: int
    samples: dict[str, list[Sample]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    footprints: dict[int, Footprint] = field(default_factory=dict)
    """By the size in KiB."""

    def values(self, job: str, figure: str) -> list[float]:
        """Return one field of a job's samples, where it is set."""
        return [value for sample in self.samples.get(job, []) if (value := getattr(sample, figure)) is not None]

    def median(self, job: str, figure: str = "rate") -> float | None:
        """Return the median of `values`, if there are any."""
        values = self.values(job, figure)
        return statistics.median(values) if values else None

    def peak_mib(self) -> float | None:
        """Return the peak memory of a node in the job that needs the most."""
        return max((self.median(job, "peak_mib") or 0 for job in self.samples), default=None)

    def as_json(self) -> dict[str, Any]:
        """Return the result with every sample."""
        return {
            "name": self.system.name, "version": self.version, **self.system.does._asdict(),
            "https": self.system.has_tls, "size_bytes": self.size_bytes, "failures": self.failures,
            "footprints": {kib: it._asdict() for kib, it in self.footprints.items()},
            "jobs": {job: [sample._asdict() for sample in samples] for job, samples in self.samples.items()},
        }


class Ratio(NamedTuple):
    """A figure of p2pfs beside the wanted value."""

    title: str
    value: float
    wanted: str


def ratios(results: Sequence[Result]) -> Iterator[Ratio]:
    """Yield the ratios of medians, and the limits, for which the run has figures."""
    by_system = {result.system: result for result in results}

    def median(system: type[Competitor], job: str, figure: str) -> float | None:
        return by_system[system].median(job, figure) if system in by_system else None

    def against(job: str, our_system: type[Competitor], their_system: type[Competitor], wanted: str,
                remark: str = "", figure: str = "rate") -> Iterator[Ratio]:
        if (ours := median(our_system, job, figure)) and (theirs := median(their_system, job, figure)):
            title = f"{JOBS[job].title}: {our_system.name} against {their_system.name}{remark}"
            yield Ratio(title, ours / theirs, wanted)

    for ours, minio, previous in LAYOUTS:
        for job, limits in WANTED_CPU_AGAINST_MINIO.items():
            yield from against(job, ours, minio, f"≤ {limits[not ours.conditions.has_sha]}", " (CPU time)", "cpu")
        for job, wanted in WANTED_AGAINST_MINIO.items():
            yield from against(job, ours, minio, f"≥ {wanted}")
        for job, limit in WANTED_EVENT_LOOP_S.items():
            if seconds := median(ours, job, "event_loop"):
                yield Ratio(f"{JOBS[job].title}: busiest event loop of {ours.name}, CPU s a GiB", seconds, f"≤ {limit}")
        if share := median(ours, "up", "afterwards"):
            yield Ratio(f"{ours.name}: {AFTERWARDS}", share, f"≤ {WANTED_AFTERWARDS}")
        for job in JOBS:
            yield from against(job, ours, previous, "≥ 1.0")
    peers = [result for result in results if not issubclass(result.system, (P2pfs, MinioDisks))]
    for job, wanted in WANTED_AGAINST_FASTEST.items():
        if rates := {peer.system: peer.median(job) or 0 for peer in peers}:
            yield from against(job, P2pfs, max(rates, key=rates.__getitem__), f"≥ {wanted}", " (the fastest peer)")
    for result in [result for result in results if issubclass(result.system, P2pfs) and result.system.nodes > 1]:
        if peak_mib := result.peak_mib():
            yield Ratio(f"peak memory of a node of {result.system.name}, MiB", peak_mib, f"≤ {WANTED_PEAK_MIB}")


def markdown(results: Sequence[Result]) -> str:
    """Format the ratios, the figures, and the notes on the systems."""
    notes = [f"- {it.system.name}: {it.system.note}." for it in results if it.system.note]
    notes += [f"- {it.system.name} failed: {failure}" for it in results for failure in it.failures]
    wanted = [[ratio.title, _number(ratio.value), ratio.wanted] for ratio in ratios(results)]
    return "\n\n".join([
        _table(["", "measured", "wanted"], wanted),
        _table(["", *(it.system.name for it in results)], [row for row in _figures(results) if any(row[1:])]),
        "\n".join(notes),
    ])


def _figures(results: Sequence[Result]) -> Iterator[list[str]]:
    yield ["version", *(it.version for it in results)]
    yield ["SHA extensions", *("yes" if it.system.conditions.has_sha else "no" for it in results)]
    yield ["redundancy", *(it.system.does.redundancy for it in results)]
    yield ["sync before the answer", *(it.system.does.syncs for it in results)]
    yield ["encrypted between nodes", *(it.system.does.encrypts_between_nodes for it in results)]
    yield ["client connection", *("HTTPS" if it.system.has_tls else "HTTP" for it in results)]
    yield ["large object, MiB", *(f"{it.size_bytes / MIB:g}" for it in results)]
    for name, job in JOBS.items():
        rate_unit, cpu_unit = ("a second", "ms a request") if job.object_bytes else ("MB/s", "s a GiB")
        yield [f"**{job.title}**, {rate_unit}", *(_spread(it.values(name, "rate")) for it in results)]
        yield [f"CPU {cpu_unit}", *(_number(it.median(name, "cpu")) for it in results)]
        yield ["of it, the busiest event loop", *(_number(it.median(name, "event_loop")) for it in results)]
        yield [AFTERWARDS, *(_number(it.median(name, "afterwards")) for it in results)]
        yield ["stored bytes for each byte", *(_number(it.median(name, "stored")) for it in results)]
        yield ["peak memory of a node, MiB", *(_number(it.median(name, "peak_mib")) for it in results)]
    yield ["**peak memory** of a node in any job, MiB", *(_number(it.peak_mib()) for it in results)]
    for kib in SIZES_KIB:
        costs = [it.footprints.get(kib) for it in results]
        yield [f"**{kib:,} KiB**: space ÷ size", *(_number(it and it.space / 1024 / kib) for it in costs)]
        yield ["metadata, bytes", *(_number(it and it.metadata) for it in costs)]
        yield ["files", *(_number(it and it.files) for it in costs)]
        yield ["written ÷ size", *(_number(it and it.written / 1024 / kib) for it in costs)]


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def _spread(values: Sequence[float]) -> str:
    if not values:
        return ""
    spread = f" ({min(values):,.0f}..{max(values):,.0f})" if len(values) > 1 else ""
    return f"{statistics.median(values):,.0f}{spread}"


def _table(head: list[str], rows: Iterable[list[str]]) -> str:
    return "\n".join("| " + " | ".join(row) + " |" for row in [head, ["---"] * len(head), *rows])
