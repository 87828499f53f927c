"""Tests that RAISE reports progress, and stops when the client disconnects."""

import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from p2pfs import errors, green
from p2pfs.catalog.pins import Pin
from p2pfs.content import progress
from p2pfs.conversion.handlers import Marking
from p2pfs.conversion.verbs import Raised, RaiseRequest
from p2pfs.formats.ipld.cid import CID
from tests.green.world import gc_roots_of

ROOT = CID.parse("bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku")
PINS = [Pin(ROOT, str(number), 1, None, 1, 1, 1, stamp, "n0") for number, stamp in enumerate((30, 20, 10))]


class RaiseHarness:
    """A node with three pins and a replication factor of two, which publishes slowly."""

    def __init__(self) -> None:
        self.parts: list[dict[str, Any]] = []
        self.published: list[Pin] = []
        self.reply = None
        pages = {None: PINS[:1], PINS[0]: PINS[1:2], PINS[1]: PINS[2:], PINS[2]: []}
        catalog = SimpleNamespace(pins=lambda after, most: pages[after], counts=lambda: SimpleNamespace(live=3))
        self.marking = Mock(
            config=lambda: SimpleNamespace(cluster=SimpleNamespace(replicas=2)), cluster=SimpleNamespace(id="me"),
            catalog=SimpleNamespace(
                catalog=catalog, run=lambda call, *args: call(*args), publish=self.publish, in_common_form=list
            ),
        )
        self.marking.pin_pages = lambda ref: gc_roots_of(self.marking.catalog).pinned(1)

    def publish(self, pins: list[Pin], retries: bool) -> None:
        green.sleep(0.05)
        self.published += pins

    def part(self, body: bytes) -> None:
        self.parts.append(json.loads(body))

    def raise_all(self) -> None:
        session = SimpleNamespace(part=self.part, is_paused=bool)
        self.reply = Marking.raise_replicas(self.marking, session, RaiseRequest())


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> RaiseHarness:
    monkeypatch.setattr(progress, "PROGRESS_S", 0.01)
    return RaiseHarness()


def test_reports_progress(site: RaiseHarness) -> None:
    site.raise_all()
    assert site.reply == Raised(pins=3, replicas=2)
    assert {part["phase"] for part in site.parts} == {"raise"}
    assert {0, 1, 2} <= {part["done"] for part in site.parts}


def test_stops_when_client_disconnects(site: RaiseHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def part(body: bytes) -> None:
        raise errors.Unreachable("gone")

    monkeypatch.setattr(site, "part", part)
    with pytest.raises(errors.Unreachable):
        site.raise_all()
    assert len(site.published) == 1
