"""What a name costs does not grow with its history."""

import time

import gevent
import pytest

from p2pfs.catalog.history import History
from p2pfs.cluster.hlc import stamp_of
from tests.sim.nodes.catalogs import catalog_of, plant, record
from tests.sim.nodes.clusters import read, start, store
from tests.sim.nodes.versions import append


def plant_versions(machine, name, count):
    """A version for each second up to now. They have two contents in turn, and the first has a tag."""
    first_s, versions = int(time.time()) - count, []
    for number in range(count):
        position = stamp_of(1000 * (first_s + number))
        history = History(position, position, position, first_s + number, tags=("first",) * (number == 0))
        versions.append(
            record(name, content=b"%d" % (number % 2), created=first_s + number, stamp=position, history=history)
        )
    plant(machine, versions)
    machine.ask("audit", wait=True)  # or its queries for the new pins would be counted too
    gevent.sleep(60)
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(first_s + 3))


def steps_of_sqlite(machine, job):
    steps = []
    catalog_of(machine)._db.set_progress_handler(lambda: steps.append(None), 1)
    job()
    catalog_of(machine)._db.set_progress_handler(None, 1)
    return len(steps)


def costs(machine, name, count):
    date = plant_versions(machine, name, count)
    jobs = {
        "read": lambda: read(machine, name),
        "stat": lambda: machine.ask("stat", name),
        "get": lambda: machine.ask("get", name, machine.control.with_name(name)),
        "date": lambda: read(machine, f"{name}@{date}"),
        "tag": lambda: read(machine, f"{name}@first"),
        "store": lambda: store(machine, b"new", name),
        "confirm": lambda: store(machine, b"new", name),
        "go back": lambda: store(machine, b"0", name),
        "append": lambda: append(machine, name, b"more"),
    }
    return {title: steps_of_sqlite(machine, job) for title, job in jobs.items()}


@pytest.mark.parametrize("count", [2000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_a_long_history_costs_no_more_than_one_of_ten(folder, count):
    (a,) = start(folder, [0])
    few, many = costs(a, "few", 10), costs(a, "many", count)
    assert {title: steps for title, steps in many.items() if not 0 < steps <= 1.5 * few[title]} == {}, few
