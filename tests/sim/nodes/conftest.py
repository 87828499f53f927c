"""Each test in this directory runs in a simulation of its own (docs/internals/SIMULATION.md).

It may take `folder`, an empty directory, and parameters that can be pickled, but no fixtures. Whatever it patches is
gone afterwards. `SIM_LOG=1 pytest -s` prints the logs of all nodes.
"""

import contextlib
import inspect

import pytest

from devtools.sim.server import Simulator


@pytest.fixture(scope="session", autouse=True)
def simulator():
    with contextlib.closing(Simulator()) as simulator:
        yield simulator


@pytest.fixture
def folder():
    """Only declares the name: the simulation makes the directory."""


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    names = inspect.signature(pyfuncitem.function).parameters.keys() - {"folder"}
    arguments = {name: pyfuncitem.funcargs[name] for name in names}
    if failure := pyfuncitem.funcargs["simulator"].run(pyfuncitem.module.__name__, pyfuncitem.originalname, arguments):
        pytest.fail(failure, pytrace=False)
    return True
