"""Tests what a node remembers of the blocks that it has shown to a limit."""

from typing import Any, cast

import pytest

from p2pfs.formats.ipld.cid import CID
from p2pfs.pins import reach
from p2pfs.pins.reach import Followed, LimitedReach
from p2pfs.protocol.limits import Limit
from tests.unit.formats.ipld.dags import BlockDict, node, raw


class OnePin:
    """A catalog's view with one root and an empty trash."""

    def __init__(self, root: CID) -> None:
        self.catalog, self._root = self, root

    def run(self, job: Any, *args: Any) -> Any:
        return job(*args)

    def is_root(self, cid: CID, since_ms: int | None) -> bool:
        return cid == self._root

    def now_ms(self) -> int:
        return 0

    def get_meta(self, key: str) -> None:
        return None


def test_a_batch_is_proven_from_both_ends_of_more_blocks_than_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GENERATION", "MIN_AHEAD", "MAX_AHEAD", "MAX_BEHIND"):
        monkeypatch.setattr(reach, name, getattr(reach, name) // 1000)
    leaves = [raw(b"%d" % it).cid for it in range(5 * reach.GENERATION)]
    root = node([(it, b"%d" % number, 1) for number, it in enumerate(leaves)], b"\x08\x01")
    followed, batch = Followed(), [leaves[0], leaves[-1], leaves[len(leaves) // 2]]

    def request() -> LimitedReach:
        view = cast(Any, OnePin(root.cid))
        return LimitedReach(Limit.of(["data"], []), view, 0, followed, BlockDict([root]).block, lambda _: None)

    for count, cid in enumerate(batch, 1):  # a client proves each CID once, and then repeats its batch
        assert request().search(cid, [root.cid])
        assert request().readable(batch) == batch[:count]
