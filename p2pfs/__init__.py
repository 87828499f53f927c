"""p2pfs: a content-addressed file store on the machines that you already have.

    from p2pfs import Client, CID, errors
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from p2pfs.client import Client
    from p2pfs.core.ipld.cid import CID

    __version__: str

__all__ = ["CID", "Client", "__version__", "errors"]


def __getattr__(name: str) -> Any:
    """Import lazily: the daemon does not need the client, and users of CID do not need sockets."""
    import importlib

    if name == "__version__":
        return importlib.import_module("p2pfs.version").VERSION
    homes = {"Client": "p2pfs.client", "CID": "p2pfs.core.ipld.cid"}
    if name == "errors":
        return importlib.import_module("p2pfs.errors")
    if name in homes:
        return getattr(importlib.import_module(homes[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class _MovedClasses:
    """Provides the former modules of results, because a pickle names the module that its class had."""

    HOMES = (
        ("p2pfs.client.receipts", "Stored", "p2pfs.client.upload.receipts:Stored"),
        ("p2pfs.client.updating", "Updated", "p2pfs.client.download.update_directory:Updated"),
        ("p2pfs.core.choice", "LeftOut", "p2pfs.core.file_selection:SkippedEntry"),
        ("p2pfs.core.health", "Figures", "p2pfs.client.reports:Figures"),
        ("p2pfs.core.health", "Problem", "p2pfs.client.reports:Problem"),
    )

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        from importlib.machinery import ModuleSpec

        return ModuleSpec(name, self) if any(name == it[0] for it in self.HOMES) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        from pkgutil import resolve_name

        vars(module).update((name, resolve_name(home)) for old, name, home in self.HOMES if old == module.__name__)


sys.meta_path.append(_MovedClasses())
