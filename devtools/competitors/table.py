"""The result table of the comparison."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from devtools.competitors.base import Competitor
from devtools.harness.processes import Cost

HEAD = ["", "version", "copies", "store MB/s", "with `sync`", "fetch MB/s", "CPU s/GiB store · fetch",
        "4 KiB files/s put · get", "encrypted", "verified", "synced", "deduplicated", ""]
BYTE_JOBS = ("store", "synced_store", "fetch")


@dataclass
class Result:
    """The costs of one system, per job and run. Unsupported jobs have none."""

    peer: type[Competitor]
    version: str
    size: int
    files: int
    costs: dict[str, list[Cost]] = field(default_factory=dict)

    def add(self, job: str, cost: Cost | None) -> None:
        """Record one run of a job."""
        if cost is not None:
            self.costs.setdefault(job, []).append(cost)

    def _rates(self, job: str) -> list[float]:
        amount = self.size / 1e6 if job in BYTE_JOBS else self.files
        return [amount / cost.seconds for cost in self.costs.get(job, [])]

    def _cpu_s(self, job: str) -> list[float]:
        """Return CPU seconds per GiB or per 1000 files."""
        amount = self.size / 2**30 if job in BYTE_JOBS else self.files / 1000
        return [cost.cpu_s / amount for cost in self.costs.get(job, [])]

    def as_json(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        return {
            "name": self.peer.name, "version": self.version, "files": self.files, **self.peer.does._asdict(),
            **{job: {"rates": self._rates(job), "cpu_s": self._cpu_s(job)} for job in self.costs},
        }

    def cells(self) -> list[str]:
        """Return the text of each column in `HEAD`."""
        def both(one: str, other: str) -> str:
            return f"{one} · {other}".strip()

        return [
            self.peer.name, self.version, self.peer.does.copies,
            *(_spread(self._rates(job)) for job in BYTE_JOBS),
            both(_median_text(self._cpu_s("store")), _median_text(self._cpu_s("fetch"))),
            both(_median_text(self._rates("put")), _median_text(self._rates("get"))),
            *self.peer.does[1:], self.peer.note,
        ]


def _median_text(values: Sequence[float]) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 20 else f"{median:.1f}"


def _spread(values: Sequence[float]) -> str:
    spread = f" ({min(values):.0f}..{max(values):.0f})" if len(values) > 1 else ""
    return _median_text(values) + spread


def markdown(results: Sequence[Result]) -> str:
    """Format the table as in docs/FIGURES.md."""
    rows = [HEAD, ["---"] * len(HEAD), *(result.cells() for result in results)]
    return "\n".join("| " + " | ".join(row) + " |" for row in rows)
