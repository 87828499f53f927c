"""The gateway finds out once what its node supports, which may be older."""

from types import SimpleNamespace

import pytest
from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.core.features import Feature
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.common.node_client import NodeClient

TRIED = (Feature.PARITY, Feature.SOCKET_UPLOADS, Feature.DECRYPTION)


@pytest.mark.parametrize(("version", "shown", "supported"), [
    ("0.1.0", [{}], ()),
    ("0.1.0", [{"policy": [1, 2], "records": ["FILE"]}], TRIED[:1]),
    ("0.1.0", [{"policy": [1, 2], "records": ["SOCKET"]}], TRIED[:2]),
    ("0.2.0", [{}], TRIED[:2]),
    ("0.2.0", [{"verbs": ["READPLAIN"]}], TRIED),
    ("0.3.0", [], TRIED),
])
def test_a_trial_request_is_sent_once_and_only_to_old_nodes(monkeypatch, version, shown, supported):
    node = NodeClient("/nowhere")
    members = [SimpleNamespace(self=False, version="9.0"), SimpleNamespace(self=True, version=version)]
    monkeypatch.setattr(node, "peers", lambda: members)
    monkeypatch.setattr(node, "rows", lambda **_: shown.pop())
    assert tuple(filter(node.supports, TRIED)) == supported
    assert not shown


def test_requests_share_what_was_found_out(monkeypatch):
    responses = [[SimpleNamespace(self=True, version="0.3.0")]]
    monkeypatch.setattr(NodeClient, "peers", lambda _: responses.pop())
    node = NodeClient("/nowhere")
    for _ in range(2):
        assert GuardedNode(node, Request({})).supports(Feature.DECRYPTION)


def test_a_node_whose_disk_has_failed_is_tried_instead(monkeypatch):
    def peers():
        raise errors.Refused("cannot stat the disk")

    node = NodeClient("/nowhere")
    monkeypatch.setattr(node, "peers", peers)
    monkeypatch.setattr(node, "rows", lambda **_: {"policy": [1, 2], "records": ["SOCKET"], "verbs": ["READPLAIN"]})
    assert all(map(node.supports, TRIED))
    monkeypatch.setattr(node, "peers", lambda: [SimpleNamespace(self=True, version="0.3.0")])
    assert node.supports(Feature.OBJECT_BATCHES)
