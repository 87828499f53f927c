"""Ends the share links to pins that are gone, so that they open nothing that gets the name later."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from p2pfs import errors
from p2pfs.core.auth.share_links import CONTENT, NAMES, PIN, folders_of
from p2pfs.core.meta.pins import Pin
from p2pfs.node.pins import share_targets
from p2pfs.node.services import Services

log = logging.getLogger(__name__)


def end_dead_links(services: Services, records: Sequence[Pin]) -> None:
    """End the links that these records concern, if they open nothing now. Raises the errors of `Revoker.end_links`.

    Call it after a removal, and also before a store: a pin may have expired, and a new version may have lacked a file.
    """
    if records[0].removed:
        services.revoker.catch_up()
    try:
        index = services.raft_node.links()
    except errors.Unready as error:  # pins do not need the ledger
        log.info("cannot look for share links: %s", error)
        return
    roots = {
        root for pin in (records if index else ())
        for root in ((PIN, pin.name), (CONTENT, str(pin.cid)), *((NAMES, it) for it in folders_of(pin.name)))
    }
    links = {key: it for root in sorted(roots) for group in index.get(root, {}).values() for key, it in group.items()}
    gone = {target for target in dict.fromkeys(links.values()) if share_targets.is_gone(services, target)}
    if dead := [row_key for row_key, target in links.items() if target in gone]:
        services.revoker.end_links(dead)
        log.info("ended share links whose file or folder is gone", extra={"links": len(dead)})
