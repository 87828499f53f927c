"""`Client.open`, which reads a stored file or writes a new version."""

import io
from collections.abc import Sequence
from functools import partial
from typing import Any, Literal, overload

from p2pfs import errors
from p2pfs.client.api.get import GetApi
from p2pfs.client.api.store import StoreApi
from p2pfs.client.argument_checks import Ref, checks_arguments
from p2pfs.client.rpc.calls import OnProgress
lazy from p2pfs.catalog.history import NONE
lazy from p2pfs.client.upload.writer import VersionWriter


@checks_arguments
class OpenApi(StoreApi, GetApi):
    """Opens file objects."""

    @overload
    def open(self, ref: Ref, mode: Literal["rb"] = "rb") -> io.BufferedReader: ...

    @overload
    def open(
        self, ref: Ref, mode: Literal["wb", "xb", "ab"], *, replicas: int | None = None, parity: str | None = None,
        chunker: str | None = None, hash: str | None = None, encrypt: bool | str | None = None,
        keep: int | None = None, expires_s: float | None = None, like: Ref | None = None,
        progress: OnProgress | None = None, tags: str | Sequence[str] | None = None, if_version: str | None = None,
    ) -> VersionWriter: ...

    def open(
        self, ref: Ref, mode: str = "rb", *, replicas: int | None = None, parity: str | None = None,
        chunker: str | None = None, hash: str | None = None, encrypt: bool | str | None = None,
        keep: int | None = None, expires_s: float | None = None, like: Ref | None = None,
        progress: OnProgress | None = None, tags: str | Sequence[str] | None = None, if_version: str | None = None,
    ) -> io.BufferedIOBase:
        """Open a stored file as a binary file object, or with "wb" a new version of the name `ref`.

        A reader can seek, and fetches only the ranges that are read. A name is resolved once, so later changes do not
        affect it. For `sha256:HEX` the catalog is trusted, whereas `get` and `read` verify the hash.

        A writer streams into `store`, whose options it takes. The version appears when it is closed, and its attribute
        `stored` then has the result. After an exception, or without a close, nothing is stored. With "xb", the
        close raises Changed if the name exists. With "ab", what is written goes to the end of the newest version.
        """
        options: dict[str, Any] = {
            "replicas": replicas, "parity": parity, "chunker": chunker, "hash": hash, "encrypt": encrypt, "keep": keep,
            "expires_s": expires_s, "like": like, "progress": progress, "tags": tags, "if_version": if_version,
        }
        if mode in ("wb", "xb", "ab"):
            if not isinstance(ref, str) or not ref:
                raise errors.UsageError("open: writing needs a name, as text")
            if mode == "xb" and if_version is not None:
                raise errors.UsageError('open: the mode "xb" is a condition already, and takes no if_version')
            options |= {"tags": tags or (), "if_version": NONE if mode == "xb" else if_version, "append": mode == "ab"}
            return VersionWriter(ref, partial(self.store, name=ref, **options))
        if mode != "rb":
            raise errors.UsageError(f"open: mode {mode!r}: give rb, wb, xb or ab; for text, use io.TextIOWrapper")
        if given := [name for name, value in options.items() if value is not None]:
            raise errors.UsageError(f'open: {given[0]} is only for writing')
        return super().open(ref)
