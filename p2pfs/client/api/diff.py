"""Client methods that compare versions, and that say which version a date means."""

import os
import time
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, is_folder_name
from p2pfs.client.api.get import GetApi
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.share import is_share_link
from p2pfs.formats.crypt import is_link
from p2pfs.pins.verbs import RESOLVE, ByRef, Resolved
lazy from p2pfs.client.download import compare
lazy from p2pfs.client.upload.exclude import build_selection
lazy from p2pfs.formats.ipld.tree_change import Change
lazy from p2pfs.formats.version_refs import NEEDS_ZONE, DatedRef


def is_local(side: Ref) -> bool:
    """Return whether an argument of `diff` is written as a local path."""
    text = str(side)
    is_path = f"{text}/".startswith(("/", "./", "../")) and not text.startswith("/ipfs/")
    return isinstance(side, os.PathLike) or (bool(text) and is_path and not is_link(text))


@checks_arguments
class DiffApi(GetApi):
    """Compares versions with each other and with local files."""

    def diff(
        self, old: Ref, new: Ref, *, exclude: str | Sequence[str] = (),
        exclude_from: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (),
    ) -> Iterator[Change]:
        """Return the changes from `old` to `new`, sorted by path. Each has `change`, `path` and `type`.

        One side may be local: a `Path`, or text that begins with `/`, `./` or `../`. Local entries that `store` would
        leave out with the same `exclude` and `exclude_from` do not count as added. What a client has encrypted can be
        compared only with a local path. Equal subtrees are not read, nor are local files that are cached as equal.
        """
        if is_local(old) and is_local(new):
            raise errors.UsageError(f"{old} and {new} are both local; one of them must be stored")
        if not is_local(old) and not is_local(new):
            if exclude or exclude_from:
                raise errors.UsageError("exclude patterns apply to a local directory, but both sides are stored")
            if any(is_link(side) or self._encrypted_pin(ref_text(side)) for side in (old, new)):
                raise errors.Unsupported(
                    "encrypted content can be compared only with a local path, because its CIDs differ with each "
                    "store; get one of the two, and compare the other with that"
                )
            try:
                return compare.compare_stored(self._calls, self._root(old).cid, self._root(new).cid, self._deadline())
            except errors.Encrypted:
                with self.open(old) as old_file, self.open(new) as new_file:
                    return iter(compare.compare_content(old_file, new_file))
        ref, path = (ref_text(new), local_path(str(old))) if is_local(old) else (ref_text(old), local_path(str(new)))
        selection = build_selection(path, exclude, exclude_from, strict=False)
        with local_errors(target=path):
            encrypted = self._find_encrypted(ref)
            changes = encrypted.compare(path) if encrypted else self._compare_local(ref, path)
        changes = compare.without_excluded(changes, path, selection)
        return iter(changes if is_local(old) else compare.reverse(changes))

    def _compare_local(self, ref: str, path: str) -> list[Change]:
        try:
            return compare.compare_local(self._calls, self._root(ref), path, self._deadline())
        except errors.Encrypted:
            return compare.compare_encrypted(self._calls, self._encrypted_object(ref), path, self._deadline())

    def exists(self, ref: Ref) -> bool:
        """Return whether the REF names something. Only the blocks on its path are read.

        Raises Unavailable if the answer depends on nodes or disks that are down.
        """
        try:
            self._require_existing(ref_text(ref))
        except errors.NotFound:
            return False
        return True

    def _require_existing(self, ref: str) -> None:
        if is_link(ref):
            self._root(self._node_ref(ref))
            return
        try:
            self._root(self._guarded(ref))
        except (errors.Encrypted, errors.NotFound) as error:
            if (pin := self._pin_behind(ref, error)) and pin.path:
                self._unlock(pin).resolve()

    def with_time_zone(self, ref: str) -> str:
        """Add this machine's time zone to `NAME@DATE`, as other methods require. A name or other REF is unchanged."""
        if "@" not in ref or is_link(ref) or is_share_link(ref):
            return ref
        dated = DatedRef.parse(ref)
        if dated is None or dated.zone:
            return ref
        try:
            self._root(ref)
        except (errors.Unreachable, errors.DeadlinePassed):
            raise
        except errors.P2pfsError as error:
            if NEEDS_ZONE not in str(error):
                return ref  # the command decides what the error means: a damaged pin can still be removed
            dated._replace(zone="Z").period()
            year, month, day, hour, minute, second = dated.last_second
            last_s = time.mktime((year, month, day, hour, minute, second, 0, 0, -1))
            return dated.with_offset(time.localtime(last_s).tm_gmtoff)
        return ref

    def _root(self, ref: Ref) -> Resolved:
        text = ref_text(ref)
        try:
            return self._call(RESOLVE, ByRef(text))
        except errors.NotFound as error:
            if text.startswith(SCHEME) and is_folder_name(text):
                error.add_note("a folder of a bucket has no CID to compare; p2pfs-cli snapshot BUCKET makes a version")
            raise
