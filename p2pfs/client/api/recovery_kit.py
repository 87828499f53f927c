"""The client method that writes a node's recovery kit (docs/BACKUP.md)."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.api.shared_state import ClientBase
from p2pfs.client.argument_checks import checks_arguments
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.protocol import wire

if TYPE_CHECKING:
    from p2pfs.core.recovery_kit import Kit


class RecoveryKit(NamedTuple):
    """The result of writing a recovery kit."""

    path: str
    node_id: str
    contents: list[str]
    """The titles of the secrets and keys in the kit, besides the configuration."""
    missing: list[str]
    """The master keys that no reachable member has, and that the file therefore lacks."""


class _Missing(NamedTuple):
    missing: list[str]


@checks_arguments
class RecoveryKitApi(ClientBase):
    """Saves what the connected node does not keep on its block disks."""

    def write_recovery_kit(self, path: str | os.PathLike[str], *, encrypt: bool = False) -> RecoveryKit:
        """Write the node's configuration, secrets and keys to a private file; with `encrypt`, under the passphrase.

        This needs the role admin on the control socket. Raises Refused if the file exists, unless it is a kit of this
        node that has no secret or key which the new one lacks.
        """
        from p2pfs.core import recovery_kit
        from p2pfs.crypt import key_export

        target = local_path(path)
        if os.path.islink(target):  # such as /dev/stdout; the kit would replace the link
            raise errors.Refused(f"{target} is a symbolic link; name the file itself")
        with local_errors(target):
            part_files.check_target(target, "file", force=True)
        passphrase = self._secrets.passphrase() if encrypt else None
        deadline = self._deadline()
        data, end = self._ask_kit(deadline, do="make")
        kit = recovery_kit.parse(data)
        if exists := os.path.lexists(target):
            self._check_replaceable(target, kit, encrypt)
        if passphrase is not None:
            data = key_export.encrypt(data, passphrase, recovery_kit.ENCRYPTED_HEADER)
        part_files.write_private(target, data, force=exists)
        self._ask_kit(deadline, do="saved", contents=list(kit.contents()))
        return RecoveryKit(target, kit.node, list(kit.contents().values()), wire.decode_body(_Missing, end).missing)

    def _check_replaceable(self, target: str, new: Kit, encrypt: bool) -> None:
        from p2pfs.client.kit_file import read_kit

        def passphrase() -> bytes:
            if not encrypt:
                raise errors.Refused(f"{target} is encrypted; give its passphrase too, or name another file")
            return self._secrets.passphrase()

        try:
            old = read_kit(target, passphrase)
        except errors.Corrupt as error:
            raise errors.Refused(f"{error}; it was not replaced, so name another file") from None
        if old.node != new.node:
            raise errors.Refused(f"{target} is the kit of another node, {old.node!r}; name another file")
        if lacking := [title for digest, title in old.contents().items() if digest not in new.contents()]:
            raise errors.Refused(
                f"{target} has {lacking[0]}, which this node no longer has; keep that kit, and name another file"
            )

    def _ask_kit(self, deadline: Deadline, **request: object) -> tuple[bytes, bytes]:
        parts = self._calls.stream(deadline, "KIT", body=wire.dump_json(request))
        return b"".join(parts), parts.end
