from collections.abc import Callable, Iterator

import pytest

from tests.unit.store.disks.machine import Machine


@pytest.fixture
def start(tmp_path) -> Iterator[Callable[..., Machine]]:
    """Starts a machine in the test's directory. A second call restarts it."""
    machines: list[Machine] = []

    def start(*args, **kwargs) -> Machine:
        while machines:
            machines.pop().store.close()
        machines.append(Machine(tmp_path, *args, **kwargs))
        return machines[0]

    yield start
    while machines:
        machines.pop().store.close()
