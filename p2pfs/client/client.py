"""The blocking `Client` class, which gives Python programs the operations of the command line."""

from p2pfs.client.api.admin import AdminApi
from p2pfs.client.api.backup import RecoveryApi, RecoveryKitApi
from p2pfs.client.api.disks import DisksApi
from p2pfs.client.api.du import DuApi
from p2pfs.client.api.folders import FoldersApi
from p2pfs.client.api.grants import GrantsApi
from p2pfs.client.api.master_keys import MasterKeysApi
from p2pfs.client.api.mirrors import MirrorsApi
from p2pfs.client.api.open import OpenApi
from p2pfs.client.api.search import SearchApi
from p2pfs.client.api.shares import SharesApi


class Client(
    OpenApi, FoldersApi, DuApi, AdminApi, DisksApi, RecoveryApi, SharesApi, MasterKeysApi, MirrorsApi,
    RecoveryKitApi, GrantsApi, SearchApi,
):
    """A client of a p2pfs node, reached over its control socket or at HOST:PORT.

    Methods raise only subclasses of `p2pfs.errors.P2pfsError`. A REF is a CID (object or text), CID/path, a pin's name,
    `sha256:HEX`, `ipfs://CID`, or a link to encrypted content, whose key never leaves this process. The client is
    thread-safe and fork-safe, and can be pickled. Importing it loads neither gevent nor ssl.

        with Client() as client:
            stored = client.store("model.bin")
            with client.open(stored.cid) as file:
                header = file.read(4096)
    """
