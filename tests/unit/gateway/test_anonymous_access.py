"""Tests that status and transfers do not reveal the CIDs of restricted objects to anonymous callers."""

from typing import NamedTuple

import pytest
from werkzeug.wrappers import Request

from p2pfs.access.principal import Principal
from p2pfs.buckets.gateway_verbs import RowQuery, Rows
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.router import Router
from p2pfs.health.verbs import LostPin
from p2pfs.transfers.verbs import Transfer
from tests.unit.formats.ipld.dags import raw

CID = raw(b"secret").cid
BUCKET = ["bucket", "", "closed", 0, 1, '{"at": 1, "block": {"IgnorePublicAcls": true}}']


class FakeStatus(NamedTuple):
    lost_pins: list[LostPin]
    reasons: tuple[str, ...] = ()
    problems: None = None
    advice: None = None


def rows(self: LedgerClient, query: RowQuery, allow_stale: bool = False) -> Rows:
    places = [BUCKET if it.key == "closed" else None for it in query.places or ()]
    return Rows(places, [BUCKET] if query.after and not query.after.key else [])


@pytest.mark.parametrize(("is_anonymous", "lost", "transfer"), [
    (True, ["a-pin/k"], ""), (False, ["a-pin/k", "closed/k"], str(CID)),
])
def test_names(monkeypatch: pytest.MonkeyPatch, is_anonymous: bool, lost: list[str], transfer: str) -> None:
    monkeypatch.setattr(LedgerClient, "rows", rows)
    monkeypatch.setattr(
        NodeClient, "status", lambda _: FakeStatus([LostPin(CID, it, 1, 1) for it in ("a-pin/k", "closed/k")])
    )
    monkeypatch.setattr(NodeClient, "transfers", lambda _: [Transfer("get", str(CID), 0, None, 0, "")])
    node = Router(NodeClient("/nowhere"))._guard(Request({}), Principal("read", "" if is_anonymous else "id"))
    assert [it.name for it in node.status().lost_pins or []] == lost
    assert [it.name for it in node.transfers()] == [transfer]


def test_no_client_allows_anything_by_default() -> None:
    node = NodeClient("/nowhere")
    assert not {"principal", "authorize", "authorize_listing", "may_show", "may_overwrite", "checks"} & set(dir(node))
    assert not any(hasattr(it, "browse") for it in (node, *vars(node).values())), "only a caller lists folders"
    with pytest.raises(TypeError, match="checks"):
        CallerNode(node, Request({}), Principal())  # type: ignore[call-arg]
    checks = Router(node)._guard(Request({}), Principal()).checks
    assert not checks.may("PutObject", "b", "k") and not checks.may_overwrite("b", "k")
