"""The gateway finds out once what its node supports, which may be older."""

from types import SimpleNamespace

import pytest

from p2pfs.core.features import Feature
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
