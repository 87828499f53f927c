"""One seed of each theme. `make sim` runs others."""

import pytest

from devtools.sim.scenario import run_seed
from devtools.sim.themes import THEMES, theme_of


@pytest.mark.parametrize("seed", [
    pytest.param(next(seed for seed in range(16) if theme_of(seed) is theme), id=theme.name) for theme in THEMES
])
def test_every_promise_holds(folder, seed):
    run_seed(folder, seed)
