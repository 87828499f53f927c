"""The part of a client that brings content in."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from typing import IO, Any, NamedTuple

from p2pfs import errors
from p2pfs.client.answers import Entry, Imported, OnProgress
from p2pfs.client.api.names import NamesApi
from p2pfs.client.arguments import checks_arguments
from p2pfs.client.upload.receipts import Stored
from p2pfs.core.meta.buckets import SCHEME, split_name


@checks_arguments
class StoreApi(NamesApi):
    """Files, directories and streams on their way in."""

    def store(
        self, source: str | os.PathLike[str] | IO[bytes], *, name: str | None = None, replicas: int | None = None,
        chunker: str | None = None, hash: str | None = None, dry_run: bool = False, encrypt: bool | str | None = None,
        progress: OnProgress | None = None, exclude: str | Sequence[str] = (),
        exclude_from: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (), one_file_system: bool = False,
        strict: bool = True, preserve: bool | None = None, keep: int | None = None, expires_s: float | None = None,
        sha256: bool = True,
    ) -> Stored:
        """Keep a file, a directory with all below it, or what a binary file object still gives, and pin it.

        Returns once every block and the pin are durable on as many nodes as the cluster's write_quorum. `name` is the
        path's last part by default. A file object without a descriptor has to give something at least once a minute.
        With `dry_run` the receipt says what would be new.

        The name `s3://BUCKET/KEY` makes a file an object of a bucket that is there, and no pin; below `s3://BUCKET/` or
        another name that ends with a slash it is called as the path's last part. Where there is no such bucket,
        but pins are called `s3://BUCKET/...` (versions without buckets allowed that), it is a pin's name.

        `exclude`: what to leave out of a directory, in lines as a .gitignore has them; `exclude_from`: text files of
        such lines. A `.p2pfsignore` in the directory, or in one below it, is one for what is there. With
        `one_file_system` what is mounted below it is left out.

        With `strict=False` what cannot be read of a directory is no error, nor are files that are written to:
        `Stored.left_out` names them, and the rest is stored.

        `preserve`: keep modes and times, of files, directories and symbolic links; None: as client.ini says. `get` sets
        them again. CIDs are others then.

        `keep`: so many versions of the name stay, this one and the newest of the others. `expires_s`: after so many
        seconds the pin goes by itself.

        With `sha256=False` a file does not get the name `sha256:HEX`, for which its holes are hashed, too.

        `encrypt`: before anything leaves this process (docs/ENCRYPTION.md). True, or where the key comes from: "link"
        (it is in the link), "key-file", "passphrase", "convergent"; None: as client.ini says, False: not. What to call
        the content afterwards is `Stored.link`; its pin has no name unless one is given.
        Raises NotFound, Refused (special file, file that changes meanwhile), NoSpace, TooFewNodes and others.
        """
        from p2pfs.client.upload import send
        from p2pfs.client.upload.exclude import choose

        if preserve is None and isinstance(source, (str, os.PathLike)):
            preserve = getattr(self._secrets.settings, "preserve", False)
        choice = choose(source, exclude, exclude_from, one_file_system, strict, bool(preserve))
        options = {
            "name": name, "replicas": replicas, "chunker": chunker, "hash": hash, "dry_run": bool(dry_run) or None,
            "keep": keep, "expires_s": expires_s, "sha256": None if sha256 else False,
        }
        if name is not None and name.startswith(SCHEME) and not self._is_name_of_pin(name):
            return self._store_object(source, name, options, encrypt, progress)
        kind = self._secrets.kind(encrypt)
        if kind is not None:
            from p2pfs.client.upload import encrypt as upload_encrypt

            return upload_encrypt.store(self._calls, source, options, self._secrets, kind, self._deadline(), progress, choice)
        return send.store(self._calls, source, options, self._deadline(), progress, choice)

    def _is_name_of_pin(self, name: str) -> bool:
        """Only beside such pins: a bucket's name that is mistyped has to stay an error."""
        bucket = split_name(name)[0]
        try:
            if bucket in [it.name for it in self.buckets()]:
                return False
        except errors.NotFound:  # the node is of a version without buckets
            return True
        pattern = f"{SCHEME}{glob.escape(bucket)}*"
        return any(
            split_name(pin.name)[0] == bucket for pins in (self.names, self.removed) for pin in [*pins(pattern=pattern)]
        )

    def _store_object(
        self, source: str | os.PathLike[str] | IO[bytes], name: str, options: dict[str, Any],
        encrypt: bool | str | None, progress: OnProgress | None,
    ) -> Stored:
        from p2pfs.client.upload import send

        if self._secrets.kind(encrypt) is not None:
            raise errors.UsageError("what is encrypted cannot be an object: S3 clients could not read it")
        if options["keep"] is not None or options["expires_s"] is not None:
            raise errors.UsageError("how long objects stay, and how many versions of them, is a rule of their bucket")
        name = send.object_name(source, name)
        # A bucket that is not there is told of before anything is sent.
        next(self._calls.rows(self._deadline(), Entry, "LIST", name), None)
        options |= {"name": "", "pinned": False}
        stored = send.store(self._calls, source, options, self._deadline(), progress)
        if not options["dry_run"]:
            name = self._calls.parts(self._deadline(), _Object, "OBJECT", str(stored.cid), name).end.name
        return stored._replace(name=name)

    def import_car(
        self, file: str | os.PathLike[str] | IO[bytes], *, name: str | None = None, replicas: int | None = None,
        progress: OnProgress | None = None,
    ) -> Imported:
        """Take in the blocks of a CARv1 and pin its roots. Raises Malformed, Corrupt and what `store` raises."""
        from p2pfs.client.upload import send

        return send.import_car(self._calls, file, {"name": name, "replicas": replicas}, self._deadline(), progress)


class _Object(NamedTuple):
    name: str
