"""The benchmark's result table, in which each figure is compared with a goal and a reference."""

import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from devtools.harness.processes import Cost

COMPARATORS = {"<": float.__lt__, "<=": float.__le__, ">": float.__gt__, ">=": float.__ge__}


class Goal(NamedTuple):
    """The goal for a figure."""

    sign: str
    bound: float
    times_reference: bool = False
    """Whether the bound is a multiple of the reference's time."""

    def __str__(self) -> str:
        return f"{self.sign} {self.bound:g}" + (" x ref's time" if self.times_reference else "")


@dataclass(frozen=True)
class BenchRow:
    """A row of the table, with a value and optionally a reference value for each run."""

    what: str
    unit: str
    values: Sequence[float]
    wanted: Goal | None = None
    reference: str = ""
    reference_values: Sequence[float] = ()
    cpu_s: Sequence[float] = ()
    """CPU seconds of all processes, for each run."""
    cpu_per: str = ""
    """The amount of work that `cpu_s` refers to: a GiB or 1000 files."""
    node_mib: float | None = None
    """The highest peak memory of any node in any run."""
    client_mib: float | None = None
    note: str = field(default="")

    @property
    def median(self) -> float:
        """The median of the runs."""
        return statistics.median(self.values)

    @property
    def time_ratio(self) -> float | None:
        """The median ratio of each run's time to its reference's time. Rates are inverted."""
        if not self.reference_values:
            return None
        pairs = list(zip(self.values, self.reference_values, strict=True))
        return statistics.median(other / mine if self.unit.endswith("/s") else mine / other for mine, other in pairs)

    @property
    def is_met(self) -> bool | None:
        """Whether the goal is met, or None if there is none."""
        if self.wanted is None:
            return None
        figure = self.time_ratio if self.wanted.times_reference else self.median
        return figure is not None and bool(COMPARATORS[self.wanted.sign](float(figure), float(self.wanted.bound)))

    def as_json(self) -> dict[str, Any]:
        """Return the row as JSON-compatible data."""
        return {**asdict(self), "wanted": str(self.wanted) if self.wanted else None,
                "median": self.median, "time_ratio": self.time_ratio, "is_met": self.is_met}

    def cells(self) -> list[str]:
        """Return the text of each column in `HEAD`."""
        cpu = f"{statistics.median(self.cpu_s):.3g} / {self.cpu_per}" if self.cpu_s else ""
        return [
            self.what, f"{self.median:.4g}", self.unit, f"{min(self.values):.4g}..{max(self.values):.4g}",
            str(self.wanted or ""), {True: "met", False: "MISSED", None: ""}[self.is_met],
            cpu, _mib(self.node_mib), _mib(self.client_mib), self._reference_cell(), self.note,
        ]

    def _reference_cell(self) -> str:
        if self.time_ratio is None:
            return ""
        other = statistics.median(self.reference_values)
        return f"{self.reference} {other:.4g}: {self.time_ratio:.2f} x its {'MiB' if self.unit == 'MiB' else 'time'}"

    def __str__(self) -> str:
        return line(self.cells())


HEAD = ["what", "median", "unit", "min..max", "wanted", "", "CPU s", "node", "client", "reference", ""]
WIDTHS = [-50, 7, -8, -15, -18, -6, -17, 6, 6, -40, 0]
"""Column widths. Negative ones are left-aligned. Memory is in MiB."""


def line(cells: list[str]) -> str:
    """Format the cells as one line of aligned columns."""
    texts = [cell.rjust(width) if width > 0 else cell.ljust(-width) for cell, width in zip(cells, WIDTHS, strict=True)]
    return "  ".join(texts).rstrip()


def _mib(value: float | None) -> str:
    return "" if value is None else f"{value:.0f}"


class Work(NamedTuple):
    """The amount of work in one run, and the units of its figures."""

    amount: float
    unit: str
    cpu_amount: float
    cpu_per: str


def bytes_of_work(count: int) -> Work:
    """Return work measured in MB/s and CPU seconds per GiB."""
    return Work(count / 1e6, "MB/s", count / 2**30, "GiB")


def files_of_work(count: int) -> Work:
    """Return work measured in files per second and CPU seconds per 1000 files."""
    return Work(count, "files/s", count / 1000, "1000 files")


class Series:
    """Collects the runs of one job and turns them into a row."""

    def __init__(self, what: str, work: Work, reference: str = "", goal: Goal | None = None) -> None:
        self.what = what
        self.work = work
        self.reference = reference
        self.goal = goal
        self.costs: list[Cost] = []
        self.reference_s: list[float] = []

    def add(self, cost: Cost, reference_s: float | None = None) -> None:
        """Record one run, and the seconds that the reference took just before it."""
        self.costs.append(cost)
        if reference_s is not None:
            self.reference_s.append(reference_s)

    @property
    def cpu_s(self) -> list[float]:
        """CPU seconds of all processes per GiB or 1000 files, for each run."""
        return [cost.cpu_s / self.work.cpu_amount for cost in self.costs]

    @property
    def node_mib(self) -> list[float]:
        """The highest peak memory of any node, for each run."""
        return [cost.daemon_mib for cost in self.costs]

    def row(self, note: str = "") -> BenchRow:
        """Return the table row."""
        amount, unit, _, cpu_per = self.work
        return BenchRow(
            self.what, unit, [amount / cost.seconds for cost in self.costs], self.goal, self.reference,
            [amount / seconds for seconds in self.reference_s], self.cpu_s, cpu_per,
            max(self.node_mib), max(cost.client_mib for cost in self.costs), note,
        )
