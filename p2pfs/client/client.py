"""The blocking client: what the command line does, for anyone's Python program."""

from __future__ import annotations

from p2pfs.client.api.admin import AdminApi
from p2pfs.client.api.get import GetApi
from p2pfs.client.api.names import NamesApi
from p2pfs.client.api.recovery import RecoveryApi
from p2pfs.client.api.store import StoreApi


class Client(StoreApi, GetApi, NamesApi, AdminApi, RecoveryApi):
    """A p2pfs node, reached over its control socket or by HOST:PORT.

    Every method raises children of `p2pfs.errors.P2pfsError` only. A REF is a CID (object or text), CID/path, a pin's
    name, `sha256:HEX`, `ipfs://CID`, or the link of something encrypted, whose key never leaves this process. Safe to
    use from several threads, and by a process that forks; importing it loads neither gevent nor ssl.

        with Client() as client:
            stored = client.store("model.bin")
            with client.open(stored.cid) as file:
                header = file.read(4096)
    """
