"""Ends the share links to pins that are gone, so that they open nothing that gets the name later."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.ledger.rows import RowKey
from p2pfs.net.client_connection import Connection
from p2pfs.node.pins import share_targets
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.shares.dead_links import LINKS, LinkIndex, index_links
from p2pfs.shares.share_links import CONTENT, KIND, NAMES, PIN, SentLink, folders_of

log = logging.getLogger(__name__)


def end_dead_links(services: Services, records: Sequence[Pin]) -> None:
    """End the links that these records concern, if they open nothing now. Raises the errors of `Revoker.end_links`.

    Call it after a removal, and also before a store: a pin may have expired, and a new version may have lacked a file.
    """
    if records[0].removed:
        services.revoker.catch_up()
    try:
        index = services.raft_node.summary(LINKS).get("", {})
    except errors.Unready:  # pins do not need the ledger
        index = _links_of_peers(services.cluster)
    roots = {
        root for pin in (records if index else ())
        for root in ((PIN, pin.name), (CONTENT, str(pin.cid)), *((NAMES, it) for it in folders_of(pin.name)))
    }
    links = {key: it for root in sorted(roots) for group in index.get(root, {}).values() for key, it in group.items()}
    gone = {target for target in dict.fromkeys(links.values()) if share_targets.is_gone(services, target)}
    if dead := [row_key for row_key, target in links.items() if target in gone]:
        services.revoker.end_links(dead)
        log.info("ended share links whose file or folder is gone", extra={"links": len(dead)})


def _links_of_peers(cluster: Cluster) -> LinkIndex:
    """Return the links that the reachable members with a complete ledger know."""
    def read(connection: Connection) -> list[SentLink]:
        return [wire.decode_body(SentLink, part) for part in connection.stream("LINKS")]

    responses = cluster.ask_peers(lambda peer: peer.call("bulk", read), QUERY_TIMEOUT_S).results
    return index_links((RowKey(KIND, "", link.id), link.target) for links in responses.values() for link in links)
