"""A count that takes longer than a request waits: the last figures stay in use, with their true age."""

from types import SimpleNamespace

import pytest

from p2pfs import errors, green
from p2pfs.catalog.pins import Pin
from p2pfs.du import census
from p2pfs.du.verbs import DuRequest
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol.limits import UNLIMITED


class SlowCensus(census.Census):
    """Counts the files in `sizes`, once `may_count` is set."""

    def __init__(self):
        self.sizes, self.counts, self.may_count = {"a": 10}, 0, green.Event()
        self.roots = SimpleNamespace(catch_up=lambda: None, position=1, count=1)
        super().__init__(SimpleNamespace(run=lambda fn, *args: fn(*args)), None, self.load, self.roots, lambda it: it)

    def load(self, cid):
        raise errors.Unavailable("its node is down")

    def store(self, name, size):
        self.sizes[name] = size
        self.roots.position += 1

    def ask(self, **request):
        return self.disk_usage(SimpleNamespace(limit=UNLIMITED), DuRequest(**request))

    def finish(self):
        self.may_count.set()
        assert self._group.join(30)
        self.may_count.clear()

    def _versions(self):
        self.counts, sizes = self.counts + 1, self.sizes.copy()
        assert self.may_count.wait(30)
        for name, size in sizes.items():
            cid = CID(DAG_PB if name == "lost" else RAW, multihash(SHA2_256, name.encode()))
            yield census._Version(name.encode(), size, Pin(cid, name, size, None, 2, 1, 0, 0, ""))


@pytest.fixture
def slow(monkeypatch):
    monkeypatch.setattr(census, "WAIT_S", 0)
    monkeypatch.setattr(census, "REST_FACTOR", 10**9)
    slow = SlowCensus()
    assert slow.ask()[:2] == (None, False)
    slow.finish()
    yield slow
    slow.stop()


def test_nothing_is_counted_again_until_something_changes(slow):
    answer = slow.ask(recount=True)
    assert answer.is_current and answer.usage.total == ("", 10, 20, 20) and slow.counts == 1


def test_old_figures_keep_their_date_and_deny_no_name(slow):
    counted = slow.ask().usage.counted
    slow.store("b", 5)
    answer = slow.ask(prefix="b")
    assert not answer.is_current and answer.usage.counted == counted and answer.progress is None and slow.counts == 1


def test_waiting_for_new_figures_ends_although_others_keep_storing(slow):
    slow.store("b", 5)
    first = slow.ask(recount=True)
    assert not first.is_current and first.usage.total.size == 10
    green.sleep(0)
    slow.store("c", 1)
    slow.finish()
    answer = slow.ask(recount=True, since=first.since)
    assert answer.is_current and answer.usage.total.size == 15 and slow.counts == 2


def test_what_cannot_be_read_is_reported_and_tried_again(slow):
    slow.store("lost", 5)
    slow.ask(recount=True)
    slow.finish()
    answer = slow.ask(recount=True)
    assert answer.usage.unreadable == 1 and not answer.is_current


def test_a_quick_count_that_began_before_the_request_is_followed_by_another(monkeypatch):
    monkeypatch.setattr(census, "WAIT_S", 30)
    quick = SlowCensus()
    quick._begin_count(True)  # for another request
    green.sleep(0)
    quick.store("b", 5)
    quick.may_count.set()
    answer = quick.ask()
    assert answer.is_current and answer.usage.total.size == 15 and quick.counts == 2
    quick.stop()
