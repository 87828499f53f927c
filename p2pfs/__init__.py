"""p2pfs: a content-addressed file store on the machines that you already have.

    from p2pfs import Client, CID, errors
"""

# Lazily: the daemon does not need the client, and users of CID do not need sockets.
lazy import p2pfs.errors as errors
lazy from p2pfs.client import Client
lazy from p2pfs.formats.ipld.cid import CID
lazy from p2pfs.version import VERSION as __version__

__all__ = ["CID", "Client", "__version__", "errors"]
