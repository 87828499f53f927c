"""The interface of a node's background work, after Garage's `Worker` (docs/internals/RUNTIME.md#workers)."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from p2pfs import green
from p2pfs.formats.problems import MAX_PROBLEM_CHARS, Problem, WorkerState


class Worker:
    """A component with long-lived greenlets. They belong to `_group`, which restarts those that fail."""

    parts: Sequence[Worker] = ()
    """The workers that this one owns."""

    def __init__(self, name: str, group: green.Group | None = None) -> None:
        self.name = name
        self._group = green.Group(name) if group is None else group
        self._loops: list[tuple[str, Callable[[], green.Pause], float, Sequence[green.Signal]]] = []

    def _add_loop(
        self, name: str, step: Callable[[], green.Pause], delay_s: float = 0.0, wakes_on: Sequence[green.Signal] = ()
    ) -> None:
        """Have `start` pass these arguments to `Group.loop`."""
        self._loops.append((name, step, delay_s, wakes_on))

    def start(self) -> None:
        """Start the parts and the loops. It should not yield: other workers may have yet to restore their state."""
        for part in self.parts:
            part.start()
        for loop in self._loops:
            self._group.loop(*loop)

    def stop(self) -> None:
        """Kill the greenlets and wait for their native jobs, then stop the parts."""
        self._group.close()
        for part in self.parts:
            part.stop()

    def progress(self) -> str:
        """Describe the work in hand, or return "" if there is none. Does not block."""
        return ""

    def problems(self) -> list[Problem]:
        """Return the faults that this worker knows of, without those of its parts. Sends no request."""
        return []

    def describe(self) -> WorkerState:
        """Return its entry in the `workers` of STATUS."""
        group = self._group
        state = "failing" if group.is_failing else "running" if len(group) else "off"
        return WorkerState(self.name, state, self.progress(), group.error_count, group.last_error[:MAX_PROBLEM_CHARS])


def with_parts(workers: Iterable[Worker]) -> Iterator[Worker]:
    """Yield each worker, followed by its parts."""
    for worker in workers:
        yield worker
        yield from with_parts(worker.parts)
