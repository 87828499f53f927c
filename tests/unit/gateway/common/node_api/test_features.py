"""The gateway finds out once what its node supports, which may be older."""

from types import SimpleNamespace

import pytest
from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.core.features import Feature
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.common.node_api.features import NodeFeatures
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
def test_a_trial_request_is_sent_once_and_only_to_old_nodes(version, shown, supported):
    members = [SimpleNamespace(self=False, version="9.0"), SimpleNamespace(self=True, version=version)]
    features = NodeFeatures(lambda: members, SimpleNamespace(rows=lambda **_: shown.pop()))
    assert tuple(filter(features.supports, TRIED)) == supported
    assert not shown


def test_requests_share_what_was_found_out(monkeypatch):
    responses = [[SimpleNamespace(self=True, version="0.3.0")]]
    monkeypatch.setattr(NodeClient, "peers", lambda _: responses.pop())
    node = NodeClient("/nowhere")
    for _ in range(2):
        assert GuardedNode(node, Request({})).features.supports(Feature.DECRYPTION)


def test_a_node_whose_disk_has_failed_is_tried_instead():
    members = []

    def peers():
        if not members:
            raise errors.Refused("cannot stat the disk")
        return members

    shown = {"policy": [1, 2], "records": ["SOCKET"], "verbs": ["READPLAIN"]}
    features = NodeFeatures(peers, SimpleNamespace(rows=lambda **_: shown))
    assert all(map(features.supports, TRIED))
    members.append(SimpleNamespace(self=True, version="0.3.0"))
    assert features.supports(Feature.OBJECT_BATCHES)
