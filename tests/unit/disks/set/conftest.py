from collections.abc import Callable, Iterator

import pytest

from tests.unit.disks.set.machine import Machine, without_packs


@pytest.fixture
def start(tmp_path, request) -> Iterator[Callable[..., Machine]]:
    """Starts a machine in the test's directory. A second call restarts it. With "files", it has no packs."""
    if getattr(request, "param", "") == "files":
        without_packs(tmp_path / "data")
    machines: list[Machine] = []

    def start(*args, **kwargs) -> Machine:
        while machines:
            machines.pop().store.close()
        machines.append(Machine(tmp_path, *args, **kwargs))
        return machines[0]

    yield start
    while machines:
        machines.pop().store.close()
