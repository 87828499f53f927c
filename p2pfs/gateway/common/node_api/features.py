"""Finds out what the gateway's node supports, which may be older than the gateway."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator

from p2pfs import errors
from p2pfs.client.answers import Peer
from p2pfs.core.features import Feature
from p2pfs.gateway.common.node_api.ledger import LedgerClient


class NodeFeatures:
    """Asks the node once, and remembers the response."""

    def __init__(self, peers: Callable[[], list[Peer]], ledger: LedgerClient) -> None:
        self._peers, self._ledger = peers, ledger
        self._features: set[Feature] | None = None
        self._computes_md5: bool | None = None

    def supports(self, feature: Feature) -> bool:
        """Return False if the node lacks a feature of this process, as between an upgrade and the node's restart."""
        if self._features is None:
            try:
                version = next(it.version for it in self._peers() if it.self)
            except errors.P2pfsError:  # PEERS fails with the node's disk, while objects are still served
                return feature in self._try_features("")
            self._features = {it for it in Feature if it.is_in(version)}.union(self._try_features(version))
        return feature in self._features

    def computes_md5(self) -> bool:
        """Return whether STORE has the option `md5`, which came with RUNS. Raises P2pfsError without a ledger."""
        if self._computes_md5 is None:
            self._computes_md5 = "STOW" in self._ledger.rows(verbs=True, allow_stale=True).get("verbs", ())
        return self._computes_md5

    def _try_features(self, version: str) -> Iterator[Feature]:
        """Yield the features that a node shows although its version does not promise them."""
        if not Feature.DECRYPTION.is_in(version):
            shown = self._ledger.rows(verbs=True, records=True, policy="", allow_stale=True)
            yield from itertools.compress(
                (Feature.DECRYPTION, Feature.SOCKET_UPLOADS, Feature.PARITY),
                ("READPLAIN" in shown.get("verbs", ()), "SOCKET" in shown.get("records", ()), "policy" in shown),
            )
