"""The blocking `Client` class, which gives Python programs the operations of the command line."""

from p2pfs.access import verbs as access
from p2pfs.admin import status_verbs
from p2pfs.admin import verbs as admin
from p2pfs.buckets import verbs as buckets
from p2pfs.client import answers, notebook
from p2pfs.client.api.admin import AdminApi
from p2pfs.client.api.backup import RecoveryApi, RecoveryKitApi
from p2pfs.client.api.buckets import BucketsApi
from p2pfs.client.api.diff import DiffApi
from p2pfs.client.api.disks import DisksApi
from p2pfs.client.api.get import GetApi
from p2pfs.client.api.list_and_remove import NamesApi
from p2pfs.client.api.master_keys import MasterKeysApi
from p2pfs.client.api.mirrors import MirrorsApi
from p2pfs.client.api.shares import SharesApi
from p2pfs.client.api.store import StoreApi
from p2pfs.client.upload import receipts
from p2pfs.conversion import verbs as conversion
from p2pfs.health import verbs as health
from p2pfs.pins import verbs as pins
from p2pfs.protocol import verbs as protocol
from p2pfs.repair import verbs as repair
from p2pfs.transfers import verbs as transfers

RESULTS = answers, receipts, protocol, repair, transfers, buckets, access, pins, health, conversion, admin, status_verbs
"""The modules that define what the methods return."""
for _module in RESULTS:
    notebook.add_notebook_repr(vars(_module))


class Client(
    StoreApi, DiffApi, GetApi, BucketsApi, NamesApi, AdminApi, DisksApi, RecoveryApi, SharesApi, MasterKeysApi,
    MirrorsApi, RecoveryKitApi,
):
    """A client of a p2pfs node, reached over its control socket or at HOST:PORT.

    Methods raise only subclasses of `p2pfs.errors.P2pfsError`. A REF is a CID (object or text), CID/path, a pin's name,
    `sha256:HEX`, `ipfs://CID`, or a link to encrypted content, whose key never leaves this process. The client is
    thread-safe and fork-safe, and importing it loads neither gevent nor ssl.

        with Client() as client:
            stored = client.store("model.bin")
            with client.open(stored.cid) as file:
                header = file.read(4096)
    """
