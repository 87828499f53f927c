"""The blocking client for Python programs and the command line. It neither imports gevent nor patches anything."""

lazy from p2pfs.admin.status_verbs import Explanation, Peer, Placement, Status
lazy from p2pfs.admin.verbs import Audited, Collected, Drained, Forgotten
lazy from p2pfs.client.answers import PinRow
lazy from p2pfs.client.library import Client
lazy from p2pfs.client.notebook import as_json
lazy from p2pfs.client.upload.receipts import Stored
lazy from p2pfs.health.verbs import LostPin
lazy from p2pfs.pins.verbs import Entry, Imported, Removed, Restored, Stat
lazy from p2pfs.protocol.verbs import Progress
lazy from p2pfs.repair.verbs import Scrubbed

__all__ = [
    "Audited", "Client", "Collected", "Drained", "Entry", "Explanation", "Forgotten", "Imported", "LostPin", "Peer",
    "PinRow", "Placement", "Progress", "Removed", "Restored", "Scrubbed", "Stat", "Status", "Stored",
    "as_json",
]
