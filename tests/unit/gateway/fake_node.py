"""A node client whose requests for rows are answered by a stand-in."""

from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_client import NodeClient


def node_with(ledger: LedgerClient) -> NodeClient:
    node = NodeClient("/nowhere")
    node.ledger = ledger
    return node
