"""A block store and a catalog for a live set."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID


class FakeCatalog:
    """A fake local store and catalog that run jobs inline."""

    def __init__(self) -> None:
        self.catalog = self
        self.live: list[Pin] = []
        self.quarantined: Path | None = None
        self.is_damaged = False

    def run(self, job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    def pins(self, after: Pin | None, limit: int) -> list[Pin]:
        return [] if after else self.live

    def removed_since(self, ms: int, after: Pin | None, limit: int) -> list[Pin]:
        return []

    def dropped_maps(self, since_ms: int, after: str, limit: int) -> list[tuple[str, int]]:
        return []

    def check(self) -> None:
        if self.is_damaged:
            self.quarantined, self.is_damaged = Path("quarantine/catalog.sqlite.1"), False


class EmptyStore:
    """A fake local store and fetcher that have no blocks."""

    def __init__(self) -> None:
        self.store = self

    def run(self, job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    def read(self, block: bytes, view: memoryview) -> int:
        raise errors.NotFound("not here")

    def branch(self, cid: CID) -> bytes:
        raise errors.NotFound("nowhere")
