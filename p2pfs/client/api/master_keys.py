"""Client methods for the master keys of server-side encryption (docs/ENCRYPTION.md). They need the role admin."""

import contextlib
import os
import time
from collections.abc import Callable
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_errors, local_path
lazy from p2pfs.buckets.master_keys import key_text, verbs, wrapping
lazy from p2pfs.buckets.master_keys.key_text import Key
lazy from p2pfs.buckets.master_keys.verbs import KeyListing, KeyRequest, MasterKey
lazy from p2pfs.client.kit_file import is_kit, read_kit
lazy from p2pfs.formats.crypt import key_export
lazy from p2pfs.restore.verbs import KMS_REBIND, Rebound

POLL_S = 0.5


class ExportedKeys(NamedTuple):
    """The result of exporting the master keys."""

    path: str
    versions: int
    missing: list[str]
    """The versions that no reachable member has, and that the file therefore lacks."""
    set_aside: str = ""
    """The new path of the file that was in its place, if that could not be read as an export."""


class ImportedKeys(NamedTuple):
    """The result of importing master keys."""

    added: list[MasterKey]
    unchanged: int
    """The number of versions that the cluster knew. Members that lacked them have them now."""
    is_damaged: bool
    """Whether the file is damaged, so that it may have had more keys."""


@checks_arguments
class MasterKeysApi(ClientBase):
    """Creates, lists, rotates, exports, imports and removes master keys."""

    def list_master_keys(self) -> KeyListing:
        """Return all versions of all master keys."""
        return self._call(verbs.KMS_LIST, None)

    def new_master_key(self, name: str, *, material: bytes | None = None) -> MasterKey:
        """Create a master key, at random or from 32 given bytes.

        Raises Refused if it exists, unless it has that material, and Unready if too few members can save it.
        """
        request = KeyRequest(wrapping.key_name(name))
        if material is not None:
            if len(material) != wrapping.KEY_BYTES:
                raise errors.UsageError(f"a master key has {wrapping.KEY_BYTES} bytes, not {len(material)}")
            request = request._replace(keys=key_text.encode([key_text.Key(request.name, 1, material)]).decode())
        return _first(self._call(verbs.KMS_NEW, request))

    def rotate_master_key(
        self, name: str, *, wait: bool = False, progress: Callable[[MasterKey], None] | None = None
    ) -> MasterKey:
        """Give a key a new version, to which the cluster rewraps all objects. Raises NotFound.

        `wait` waits for that, and meanwhile calls `progress` with the new version twice a second.
        """
        deadline = self._deadline()
        new = _first(self._calls.call(deadline, verbs.KMS_ROTATE, KeyRequest(name)))
        while wait:
            deadline.wait_s()
            if progress:
                progress(new)
            time.sleep(POLL_S)
            versions = self._calls.call(deadline, verbs.KMS_LIST, None).versions
            wait = any((it.name, it.state) == (new.name, "rewrapping") for it in versions)
        return new

    def remove_master_key(self, name: str, *, version: int | None = None) -> list[MasterKey]:
        """Remove a key or an earlier version of it, which backups may still need. It is erased after `gc_grace`.

        Raises NotFound, and Refused while an object uses it or a bucket names it.
        """
        number = None if version is None else int(version)
        return self._call(verbs.KMS_REMOVE, KeyRequest(name, number)).versions

    def export_master_keys(
        self, path: str | os.PathLike[str], *, encrypt: bool = False, force: bool = False
    ) -> ExportedKeys:
        """Write all master keys to a private file; with `encrypt`, under the client's passphrase.

        `force` replaces an earlier export if the new one has all of its keys, and sets any other file aside.

        Raises NotFound if there are none. Raises Refused for a symbolic link, if the file exists without `force`, and
        if it is an export that has other keys, is damaged, or has another passphrase.
        """
        target = local_path(path)
        if os.path.islink(target):  # such as /dev/stdout; the keys would replace the link
            raise errors.Refused(f"{target} is a symbolic link; name the file itself")
        with local_errors(target):
            part_files.check_target(target, "file", force)
        passphrase = self._secrets.passphrase() if encrypt else None
        deadline = self._deadline()
        export = self._calls.call(deadline, verbs.KMS_EXPORT, None)
        keys = key_text.parse(export.keys.encode()).keys
        if not keys:
            raise errors.NotFound("no reachable member has a master key; nothing was written")
        text = key_text.encode(keys)
        data = text if passphrase is None else key_export.encrypt(text, passphrase)
        is_unknown = force and os.path.exists(target) and not self._may_replace(target, keys)
        set_aside = _set_aside(target) if is_unknown else ""
        part_files.write_private(target, data, force)
        with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):  # no majority: only the warning stays
            self._calls.call(deadline, verbs.KMS_EXPORTED, verbs.Fingerprints([key.fingerprint for key in keys]))
        return ExportedKeys(target, len(keys), export.missing, set_aside=set_aside)

    def _may_replace(self, path: str, keys: list[Key]) -> bool:
        """Return whether `keys` are known to include all that a file has. Raises Refused if it is an export with more.
        """
        remedy = "so it is not replaced; keep it, and export to another file"
        try:
            data = self._read_keys(path)
        except errors.UsageError:  # no passphrase was given
            return False
        except errors.Corrupt as error:
            raise errors.Refused(f"{path} cannot be compared with the new export ({error}), {remedy}") from None
        old, new = key_text.parse(data), {key.fingerprint for key in keys}
        if lacking := [f"{key.name} version {key.version}" for key in old.keys if key.fingerprint not in new]:
            raise errors.Refused(
                f"{path} may be the last copy of {', '.join(lacking[:10])}, which no reachable member has, {remedy}, "
                "or first run `p2pfs-cli s3 kms import` with it"
            )
        if not old.is_intact and (old.keys or key_text.HEADER in data):
            raise errors.Refused(f"{path} is damaged or edited, and may have more keys than can be read, {remedy}")
        return old.is_intact or not data

    def _read_keys(self, path: str) -> bytes:
        """Return the text of an export. Raises Corrupt, and UsageError if it needs a passphrase and there is none."""
        with local_errors(path), open(path, "rb") as file:
            data = file.read(key_text.MAX_BYTES)
        return key_export.decrypt(data, self._secrets.passphrase()) if key_export.is_encrypted(data) else data

    def import_master_keys(self, path: str | os.PathLike[str]) -> ImportedKeys:
        """Add the keys of an export, of a node's key file, or of a recovery kit. An existing key stays current.

        A kit also opens the later keys that a mirror, an import or this cluster has in escrow. Raises NotFound, and
        Corrupt if the file has no intact key or the passphrase is wrong.
        """
        source, recovery_keys = local_path(path), []
        if is_kit(source):
            kit = read_kit(source, self._secrets.passphrase)
            keys, is_intact, recovery_keys = kit.master_keys, True, [it.hex() for it in kit.recovery_keys()]
        else:
            keys, is_intact = key_text.parse(self._read_keys(source))
        if not keys and not recovery_keys:
            raise errors.Corrupt(
                f"{source} has no intact master key; is it from `p2pfs-cli s3 kms export`, and saved as UTF-8?"
            )
        text = key_text.encode(keys).decode()
        added = self._call(verbs.KMS_IMPORT, verbs.KeyImport(text, tuple(recovery_keys))).versions
        known = {key.fingerprint for key in keys} - {it.fingerprint for it in added}
        return ImportedKeys(added, len(known), not is_intact)

    def rebind_objects(self, scope: str) -> Rebound:
        """Recover the encrypted multipart objects under `s3://BUCKET/PREFIX` whose rows lack the MAC of their parts.

        The node reads each, and compares it with its ETag. Raises NotFound, UsageError.
        """
        return self._call(KMS_REBIND, KeyRequest(scope))


def _set_aside(path: str) -> str:
    aside = f"{path}.replaced-{time.time_ns()}"
    with local_errors(path):
        part_files.publish(path, aside, force=False)
    return aside


def _first(listing: KeyListing) -> MasterKey:
    if not listing.versions:
        raise errors.ProtocolError("the response to KMS has no master key")
    return listing.versions[0]
