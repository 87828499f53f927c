"""Stores, keeps, removals, restores, renames, appends, links and expiries keep the history of names true."""

import pytest

from tests.sim.nodes.name_model import NameModel


@pytest.mark.parametrize("seed", [1, 2, 3, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 41))])
def test_random_history(folder, seed):
    NameModel(folder, seed).run()
