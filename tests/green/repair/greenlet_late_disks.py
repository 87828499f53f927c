"""Disks that are mounted after the start end a loss at once, however late the audit counts again."""

from __future__ import annotations

import io
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfs import Client
from p2pfs.node.conversion.map_renewal import renew_maps
from p2pfs.node.node import Node
from p2pfs.node.repair.lost_pins import DamagedPin
from p2pfs.node.status.report import status_report
from tests.green.own_node import until
from tests.green.repair.node_with_disks import start


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SimpleNamespace]:
    disks = [tmp_path / f"disk-{number}" for number in range(4)]
    for disk in disks:
        disk.mkdir()
    site = SimpleNamespace(folder=tmp_path, disks=disks, node=start(tmp_path, disks))
    with Client(site.node.control_path) as client:
        client.store(io.BytesIO(random.Random(0).randbytes(2 << 20)), name="film")
    until(lambda: site.node.services.audit.stripes.counts.stripes and site.node.services.audit.is_current)
    yield site
    site.node.stop()


def pin_of(node: Node):
    catalog = node.services.replicated_catalog
    return catalog.run(catalog.catalog.find_name, "film")


@pytest.mark.trouble
@pytest.mark.parametrize("late", [4, 3], ids=["the map and the root", "a stripe"])
def test_a_loss_that_was_counted_without_a_disk_ends_with_its_return(site: SimpleNamespace, late: int) -> None:
    pin = pin_of(site.node)
    site.node.stop()
    for disk in site.disks[:late]:
        disk.rename(disk.with_suffix(".away"))
    site.node = start(site.folder, site.disks)
    services = site.node.services
    until(lambda: services.audit.lost_pins and services.audit.is_current)
    assert status_report(services)["verdict"] == "lost"
    for worker in services.workers:
        if worker.name in ("audit", "stripe-audit", "disks", "conversion"):
            worker._group.close()
    for disk in site.disks[:late]:
        disk.with_suffix(".away").rename(disk)
    disks = services.disk_manager.disks
    until(lambda: disks.check() or not disks.unavailable())

    renew_maps(services)
    assert pin_of(site.node) == pin
    status = status_report(services)
    assert status["verdict"] == "at-risk" and not status["lost_pins"]


@pytest.mark.trouble
def test_a_map_is_replaced_only_if_it_is_lost_now(site: SimpleNamespace) -> None:
    services, pin = site.node.services, pin_of(site.node)
    services.audit._lost_pin_finder.pins = [DamagedPin(pin, 1, 1)]
    renew_maps(services)
    assert pin_of(site.node) == pin
