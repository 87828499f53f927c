"""p2pfs: a content-addressed file store on the machines that you already have.

    from p2pfs import Client, CID, errors
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfs.client import Client
    from p2pfs.formats.ipld.cid import CID

    __version__: str

__all__ = ["CID", "Client", "__version__", "errors"]


def __getattr__(name: str) -> Any:
    """Import lazily: the daemon does not need the client, and users of CID do not need sockets."""
    import importlib

    if name == "__version__":
        return importlib.import_module("p2pfs.version").VERSION
    homes = {"Client": "p2pfs.client", "CID": "p2pfs.formats.ipld.cid"}
    if name == "errors":
        return importlib.import_module("p2pfs.errors")
    if name in homes:
        return getattr(importlib.import_module(homes[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
