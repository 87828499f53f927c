"""Client methods that upload content."""

import os
import warnings
from collections.abc import Buffer, Callable, Iterable, Sequence
from functools import partial
from typing import IO, cast

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.client.api.buckets import BucketsApi
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.client.upload.receipts import Stored
from p2pfs.formats.crypt import is_link
from p2pfs.local.file_selection import FileSelection
from p2pfs.pins.verbs import Imported, StoreOptions
from p2pfs.protocol.verbs import Progress
lazy from p2pfs.client.upload import encrypt as upload_encrypt
lazy from p2pfs.client.upload import send
lazy from p2pfs.client.upload.encrypt import store_object
lazy from p2pfs.client.upload.exclude import build_selection
lazy from p2pfs.client.upload.send import ReuseOptions
lazy from p2pfs.client.upload.writer import VersionWriter


@checks_arguments
class StoreApi(BucketsApi):
    """Stores files, directories and streams."""

    def store(
        self, source: str | os.PathLike[str] | IO[bytes] | Iterable[bytes], *, name: str | None = None,
        replicas: int | None = None, chunker: str | None = None, hash: str | None = None, dry_run: bool = False,
        encrypt: bool | str | None = None, progress: OnProgress | None = None, exclude: str | Sequence[str] = (),
        exclude_from: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (), one_file_system: bool = False,
        strict: bool = True, preserve: bool | None = None, keep: int | None = None, expires_s: float | None = None,
        sha256: bool = True, parity: str | None = None, like: Ref | None = None, rehash: bool = False,
        on_compare: OnProgress | None = None, tags: str | Sequence[str] = (), if_version: str | None = None,
        append: bool = False,
    ) -> Stored:
        """Store and pin a file, a directory tree, the rest of a binary file object, or an iterable of bytes.

        Returns once every block and the pin are durable on write_quorum nodes. `name` defaults to the last component of
        the path. A file object without a descriptor must produce data at least once a minute. With `dry_run`, the
        result only reports what would be new.

        Only what the cluster lacks is sent (docs/internals/DELTA.md). The source is compared with the name's newest
        version, or with the REF `like`. `on_compare` gets the progress of reading a path for that. Files whose size,
        times and inode are as at the last store are not read, unless `rehash` is set.

        `parity` is an erasure code such as "4+2", or "off" for replicas (docs/internals/PARITY.md). Give it or
        `replicas`; without either, `[cluster] parity` applies.

        The name `s3://BUCKET/KEY` stores a file as an object in an existing bucket instead of pinning it. If the name
        ends with a slash, the last component of the path is appended. If the bucket does not exist but pins named
        `s3://BUCKET/...` do (versions without buckets allowed them), the name is used for a pin. For a directory, see
        `store_objects`. A bucket's default encryption applies, and `Stored.cid` is then that of the ciphertext.

        `exclude` gives patterns in .gitignore syntax, and `exclude_from` gives files of such patterns. A `.p2pfsignore`
        file applies to the directory that contains it. `one_file_system` skips other mounted file systems. With
        `strict=False`, unreadable entries and files that keep changing are not errors: `Stored.left_out` lists them,
        and the rest is stored. It also lists the files of p2pfs nodes, which are never stored. A pattern in the form
        of tar, restic or rsync that misses the entry that it means raises UsageError. If there is no such entry, it
        gives a UserWarning, and is in `Stored.unmatched`.

        `preserve` stores the modes and times of files, directories and symbolic links, which `get` restores. This
        changes the CIDs. None uses the setting in client.ini.

        If the name's newest version is the same, it is only confirmed. If the name lies inside a stored directory, that
        gets a new version. `tags` label the version, for `NAME@TAG`. With `if_version`, the ID of a version or "none",
        Changed is raised unless that is the newest. With `append`, the source goes to the end of the newest version.

        `keep` retains that many versions of the name: this one and the newest others, and the tagged ones besides. One
        that is empty or has skipped files never replaces a complete one. `expires_s` removes the version that many
        seconds after its last store. With `sha256=False`, a file does not get the name `sha256:HEX`, which requires
        hashing even its holes.

        `encrypt` encrypts the content before it leaves this process (docs/ENCRYPTION.md). Pass True, False, None (use
        client.ini) or the source of the key: "link" (the link contains it), "key-file", "passphrase" or "convergent".
        Its pin is unnamed unless `name` is given. With "link", only `Stored.link` opens the content, so a named store
        raises UsageError if client.ini alone has chosen that. Otherwise its name or CID and the key are enough.

        Raises NotFound, Refused (for a special file or one that changes while it is read), NoSpace, TooFewNodes and
        others.
        """
        if preserve is None and isinstance(source, (str, os.PathLike)):
            preserve = self._secrets.settings.preserve
        selection = build_selection(source, exclude, exclude_from, one_file_system, strict, bool(preserve), dry_run)
        options = StoreOptions(
            name or "", replicas, parity, chunker, hash, bool(dry_run), sha256=bool(sha256), keep=keep,
            expires_s=expires_s, tags=(tags,) if isinstance(tags, str) else tuple(tags), if_version=if_version,
            append=bool(append),
        )
        progress = (reports := _Reports(progress)).callback
        like = None if like is None else ref_text(like)
        if is_link(like):  # a node must not see its key
            raise errors.UsageError("the version to compare with is encrypted, so nothing of it can be reused")
        reuse = send.ReuseOptions(like, bool(rehash), self._secrets.settings.chunker, on_compare)
        store = partial(
            self._store, name=name, options=options, encrypt=encrypt, progress=progress, selection=selection,
            reuse=reuse,
        )
        if isinstance(source, (str, os.PathLike)) or hasattr(source, "read"):
            stored = store(cast(str | os.PathLike[str] | IO[bytes], source))
        else:
            stored = _store_pieces(source, name or "", store)
        for pattern in stored.unmatched:
            if pattern.is_mistake:
                warnings.warn(pattern.reason, stacklevel=3)  # the caller, above the argument checks
        return reports.end(stored)

    def _store(
        self, source: str | os.PathLike[str] | IO[bytes], name: str | None, options: StoreOptions,
        encrypt: bool | str | None, progress: OnProgress | None, selection: FileSelection, reuse: ReuseOptions,
    ) -> Stored:
        if name is not None and name.startswith(SCHEME) and not self._is_pin_name(name):
            return self._store_object(source, name, options, encrypt, progress, reuse)
        if (key_source := self._secrets.key_source(encrypt)) is not None:
            _check_encrypted(reuse)
            if options.append:
                raise errors.UsageError("encrypted content cannot be appended; store the whole file")
            if key_source == "link" and encrypt is None and name and not options.dry_run:
                # The caller has not asked for a link, and so means to read this by its name.
                raise errors.UsageError(
                    f"client.ini encrypts {name[:200]!r} so that only its link opens it; set key = key-file there, or "
                    "pass encrypt=True and keep the link of the result"
                )
            return upload_encrypt.store(
                self._calls, source, options, self._secrets, key_source, self._deadline(), progress, selection
            )
        if name is None and isinstance(source, (str, os.PathLike)):
            options = options._replace(name=send.default_name(source))
        return send.store(self._calls, source, options, self._deadline(), progress, selection, reuse)

    def _store_object(
        self, source: str | os.PathLike[str] | IO[bytes], name: str, options: StoreOptions,
        encrypt: bool | str | None, progress: OnProgress | None, reuse: ReuseOptions,
    ) -> Stored:
        if self._secrets.key_source(encrypt) is not None:
            raise errors.UsageError("encrypted content cannot be an object: S3 clients could not read it")
        if options.keep is not None or options.expires_s is not None:
            raise errors.UsageError("expiry and version limits of objects are set by a rule of their bucket")
        if options.tags or options.append or options.if_version is not None:
            raise errors.UsageError("tags, appends and conditions are for pins; an S3 client has those of objects")
        if options.parity is not None:
            raise errors.UsageError("the parity of objects is a setting of their bucket")
        name = send.object_name(source, name)
        options = options._replace(name="", pinned=False)
        selection = FileSelection()
        if self._encrypts(name, options.chunker):
            _check_encrypted(reuse)
            return store_object(self._calls, source, name, options, self._deadline(), progress, selection)
        reuse = reuse._replace(object_name=name)
        stored = send.store(self._calls, source, options, self._deadline(), progress, selection, reuse)
        if not options.dry_run:
            name = send.link_object(self._calls, stored.cid, name, selection.is_root_private, self._deadline())
        return stored._replace(name=name)

    def import_car(
        self, file: str | os.PathLike[str] | IO[bytes], *, name: str | None = None, replicas: int | None = None,
        progress: OnProgress | None = None, parity: str | None = None,
    ) -> Imported:
        """Import the blocks of a CARv1 and pin its roots. Raises Malformed, Corrupt and what `store` raises."""
        options = StoreOptions(name or "", replicas, parity)
        return send.import_car(self._calls, file, options, self._deadline(), progress)


class _Reports:
    """Passes progress on, and sees to it that it reaches its end: the node reports only every half second."""

    def __init__(self, progress: OnProgress | None) -> None:
        self._progress, self._done = progress, -1
        self.callback = None if progress is None else self._report

    def _report(self, progress: Progress) -> None:
        assert self._progress is not None
        self._done = progress.bytes
        self._progress(progress)

    def end(self, stored: Stored) -> Stored:
        if self._progress is not None and self._done < stored.size:
            self._progress(Progress(stored.size, stored.size))
        return stored


def _store_pieces(pieces: Iterable[bytes], name: str, store: Callable[[IO[bytes]], Stored]) -> Stored:
    if isinstance(pieces, Buffer):  # it may be meant as a path
        raise errors.UsageError(f"store: source: {type(pieces).__name__} alone is no source; put it into a list")
    with VersionWriter(name, store) as file:
        for piece in pieces:
            if not isinstance(piece, Buffer):
                raise errors.UsageError(f"store: source: expected an iterable of bytes, not {type(piece).__name__}")
            file.write(piece)
    assert file.stored is not None
    return file.stored


def _check_encrypted(reuse: ReuseOptions) -> None:
    if reuse.like is not None:
        raise errors.UsageError("encrypted content cannot be compared with another version, so all of it is sent")
