"""A few short seeds with accidents. `make sim ARGS=--accidents` runs others."""

import pytest

from devtools.sim.accidents import Accidents


@pytest.mark.parametrize(("seed", "steps"), [
    pytest.param(0, ["restore_backup", "lose_disks"], id="one machine, parity"),
    pytest.param(6, ["reinstall", "convert"], id="one machine, replicas"),
    pytest.param(9, ["lose_disks"], id="three machines, parity"),
    pytest.param(3, ["lose_machine"], id="three machines, replicas"),
])
def test_accidents_and_advice_lose_nothing(folder, seed, steps):
    Accidents(folder, seed).run(steps)
