"""Client methods that take names with slashes as folders, and that copy pins into buckets."""

import itertools
import os
from collections.abc import Iterator
from functools import partial
lazy from pathlib import Path

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, check_text, is_folder_name, split_name
from p2pfs.client.answers import InFolder, Updated
from p2pfs.client.api.buckets import BucketsApi
from p2pfs.client.api.diff import DiffApi
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.pins.verbs import Linked
lazy from p2pfs.client.api import pin_tree
lazy from p2pfs.client.download import small_pins
lazy from p2pfs.client.download.get_options import GetOptions
lazy from p2pfs.client.map_ahead import map_ahead
lazy from p2pfs.client.upload import link_objects
lazy from p2pfs.formats.source_notes import parents
lazy from p2pfs.local.file_selection import SkippedEntry
lazy from p2pfs.pins.batch_verbs import Found

THREADS = 8
FILES_AT_ONCE = 500
_NO_PATH = "a part of its name is empty, `.` or `..`"


@checks_arguments
class FoldersApi(BucketsApi, DiffApi):
    """`nlp/` is the folder of all names that begin so. No path leads to one with a part that is empty, `.` or `..`."""

    def folder(self, name: str, *, recursive: bool = False) -> Iterator[InFolder]:
        """Yield what a folder has, sorted, with names relative to it. Raises NotFound.

        `recursive` adds all below, also inside stored directories.
        """
        top, names = self._folder(name), pin_tree.Names(self)
        for it in names.below(top, None if recursive else 1):
            kind, size = it.type if it.source else "folder", None if it.type == "directory" else it.size
            if it.files_bytes is not None:  # a pinned directory, which may be encrypted
                kind, size = "directory", it.files_bytes
            cid = it.source and it.source.cid
            yield InFolder(it.path.removeprefix(f"{top.path}/"), cid, kind, size, it.created, it.is_encrypted)

    def is_folder(self, name: str) -> bool:
        """Return whether the node knows names below this one, which is itself no pin and no path inside one."""
        try:
            return self._folder(name).source is None
        except (errors.NotFound, errors.Unavailable, errors.UsageError, errors.Unsupported, errors.Encrypted):
            return False

    def _item(self, name: str) -> pin_tree.Item:
        path = name.removeprefix(PIN_SCHEME).removesuffix("/")
        if not path or (item := pin_tree.Names(self).items([path])[path]) is None:
            raise errors.NotFound(f"no pin is called {path[:200]!r}, or lies in that folder")
        return item

    def _folder(self, name: str) -> pin_tree.Item:
        if not (item := self._item(name)).is_folder:
            raise errors.NotFound(f"no name begins with {item.path[:200] + '/'!r}")
        return item

    def get_folder(
        self, name: str, path: str | os.PathLike[str] | None = None, *, update: bool = False, use_umask: bool = False
    ) -> Updated:
        """Download the newest version of each pin in a folder into the directory `path`, by default named like it.

        The directory must be new or empty unless `update` is set, which fetches only differences and deletes nothing.
        Each pin appears whole. `left_out` lists symbolic links, names below another pin, those without a path, and
        encrypted pins whose key is not at hand. Raises as `get` does.
        """
        top = self._folder(name)
        target = top.path.rpartition("/")[2] if path is None else local_path(path)
        names, done = pin_tree.Names(self), list[Updated]()
        pins = {it.path: it for it in names.below(top, only_names=True) if it.is_pin}
        done += (_left_out(target, it, _NO_PATH) for it in names.unlisted)

        def get(item: pin_tree.Item, local: str) -> Updated:
            return self.get(PIN_SCHEME + item.path, local, update=True, use_umask=use_umask)

        def places() -> Iterator[tuple[str, pin_tree.Item]]:
            for item in pins.values():
                inside = item.path.removeprefix(f"{top.path}/")
                local = os.path.join(target, inside)
                links = (os.path.join(target, it) for it in (inside, *parents(inside)) if it)
                is_file = item.type == "file" and item.files_bytes is None
                if item.type == "symlink" or any(it in pins for it in parents(item.path)):
                    done.append(_left_out(local, item.path, "it is a symbolic link, or lies below another pin"))
                elif any(map(os.path.islink, links)) or (is_file and os.path.isdir(local)):
                    done.append(_left_out(local, item.path, "a symbolic link or a directory is in its way"))
                else:
                    with local_errors(target=local):
                        os.makedirs(os.path.dirname(local), exist_ok=True)
                    yield local, item

        with local_errors(target=target):
            if not os.path.isdir(target):
                os.mkdir(target)
            elif not update and os.listdir(target):
                raise errors.Refused(f"{target} is not empty; --update synchronizes it, or give another name")
        for batch in map(dict, itertools.batched(places(), FILES_AT_ONCE, strict=False)):
            found = names.lookup((it.path for it in batch.values()), is_certain=False)
            files = {local: found[it.path] for local, it in batch.items()}
            for local in files:
                if files[local].is_encrypted:  # one at a time, since each may ask for the passphrase
                    done.append(self._get_encrypted(batch.pop(local).path, files[local], local, use_umask))
            for result in small_pins.get(self._calls, self._deadline(), files, GetOptions(use_umask=use_umask)):
                done.append(result)
                del batch[result.path]
            done += map_ahead((partial(get, it, local) for local, it in batch.items()), THREADS)
        counts = {it: sum(getattr(one, it) for one in done) for it in _COUNTS}
        return Updated(target, **counts, changes=None, left_out=[it for one in done for it in one.left_out])

    def _get_encrypted(self, name: str, found: Found, path: str, use_umask: bool) -> Updated:
        ref = PIN_SCHEME + name
        try:
            if found.type == "directory":
                return self.get(ref, path, update=True, use_umask=use_umask)
            is_new = not os.path.lexists(path)
            if not is_new and not any(self.diff(ref, Path(path))):
                return Updated(path, new=0, changed=0, same=1, deleted=0, kept=0)
            self.get(ref, path, force=True, use_umask=use_umask)
        except (errors.Encrypted, errors.UsageError, errors.Corrupt) as error:  # pins of a folder may differ in keys
            return _left_out(path, name, f"it is encrypted, and cannot be opened: {error}")
        return Updated(path, new=int(is_new), changed=int(not is_new), same=0, deleted=0, kept=0)

    def copy(self, name: str, target: str) -> list[Linked]:
        """Make a pinned file the object `s3://BUCKET/KEY`, or each file of a directory or folder one below that.

        No content is sent, and the objects share the pin's blocks. `name` may have a date, a path or be a CID. If
        `target` ends with a slash, a file keeps its name. Objects appear one by one, and replace those that exist.
        Raises NotFound, and Refused for a symbolic link, a name without a path, an encrypted pin, or a bucket that
        encrypts its objects.
        """
        if not (check_text(target).startswith(SCHEME) and split_name(target)[0]):
            raise errors.UsageError(f"the target must be {SCHEME}BUCKET/KEY; for local files, use store and get")
        if self._encrypts(target, None):
            raise errors.Refused("the bucket encrypts its objects, so they cannot share blocks; use get and store")
        top, names, folder = self._item(name), pin_tree.Names(self), target.removesuffix("/") + "/"
        if top.type == "file":
            files = {folder + top.path.rpartition("/")[2] if is_folder_name(target) else target: top}
        else:
            files = {folder + it.path.removeprefix(f"{top.path}/"): it for it in names.below(top)}
        if link := next((it for it in (top, *files.values()) if it.type == "symlink"), None):
            raise errors.Refused(f"{link.path!r} is a symbolic link, which a bucket cannot hold; nothing was copied")
        if encrypted := next((item for item in (top, *files.values()) if item.is_encrypted), None):
            raise errors.Encrypted.by_client(encrypted.path)
        if names.unlisted:
            raise errors.Refused(f"{names.unlisted[0]!r} cannot be copied: {_NO_PATH}; nothing was copied")
        copies = {
            key: Linked(it.source.cid, key, it.size) for key, it in files.items() if it.source and it.type == "file"
        }
        for key in copies:  # a name that cannot be a key is refused before anything is copied
            split_name(check_text(key))
        for keys in itertools.batched(copies, FILES_AT_ONCE, strict=False):
            found = names.lookup(files[it].path for it in keys)
            privacy = {copies[it]: _is_private(files[it], found[files[it].path]) for it in keys}
            link_objects.link_all(self._calls, privacy, self._deadline)
        return list(copies.values())


_COUNTS = "new", "changed", "same", "deleted", "kept", "fetched_bytes", "reused_bytes"


def _left_out(path: str, name: str, why: str) -> Updated:
    return Updated(path, 0, 0, 0, 0, 0, left_out=[SkippedEntry(path, f"{name!r} is left out: {why}", "unread")])


def _is_private(listed: pin_tree.Item, found: Found) -> bool:
    """If the name has got another version since it was listed, nothing says that the listed one was not."""
    return found.is_private or listed.source is None or found.root != listed.source.root
