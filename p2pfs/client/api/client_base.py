"""State shared by all client methods: the connection pool, the user's secrets and the timeout."""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING, Self

from p2pfs import errors
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.encryption_secrets import Passphrase, Secrets
from p2pfs.client.locate_node import find
from p2pfs.client.part_files import local_path
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.settings import NodeLocation
from p2pfs.formats.crypt import is_link

if TYPE_CHECKING:
    from p2pfs.client.encrypted_links import EncryptedRef
    from p2pfs.formats.crypt.encrypted_content import EncryptedContent


@checks_arguments
class ClientBase:
    """A client of one node, reached over its control socket or at HOST:PORT."""

    def __init__(
        self, address: str | os.PathLike[str] | None = None, *, tls_dir: str | os.PathLike[str] | None = None,
        timeout_s: float | None = None, key_file: str | os.PathLike[str] | None = None,
        passphrase: Passphrase | None = None, cluster: str | None = None,
    ) -> None:
        """Configure the client. No connection is opened yet.

        `address` is the path of a control socket, or HOST:PORT (with `tls_dir`). Alternatively, `cluster` names a
        cluster in client.ini. The defaults come from $P2PFS_NODE or $P2PFS_CLUSTER and $P2PFS_TLS_DIR, then from
        client.ini, then from the socket in the default data directory.

        `timeout_s` limits each operation as a whole. Without it, an operation runs as long as it makes progress, and
        fails after 60 s of silence. `key_file` and `passphrase` (text, bytes or a function called on demand) are for
        encrypted content whose link does not contain the key.
        """
        self.timeout_s = timeout_s
        self._secrets = Secrets(key_file, passphrase)
        given = NodeLocation(local_path(address or ""), None if tls_dir is None else local_path(tls_dir))
        location = find(given, cluster, lambda: self._secrets.settings)
        self._calls = Calls(Pool(location.node, location.tls_dir))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the idle connections."""
        self._calls.pool.close()

    @property
    def address(self) -> str:
        """The node's socket path or HOST:PORT."""
        return self._calls.pool.address

    def _encrypted_object(self, ref: str) -> EncryptedContent:
        """Return the content of an object for which the node raised Encrypted."""
        from p2pfs.client.download import decrypt

        return decrypt.find_object(self._calls, ref, self._deadline())

    def _encrypted(self, link: str) -> EncryptedRef:
        from p2pfs.client.encrypted_links import EncryptedRef

        return EncryptedRef(self._calls, self._secrets, link, self._deadline())

    def _node_ref(self, ref: Ref) -> str:
        """Return the REF to send to the node. An encrypted link becomes the REF of its ciphertext, without the key."""
        ref = ref_text(ref)
        return self._encrypted(ref).node_ref() if is_link(ref) else ref

    def _deadline(self) -> Deadline:
        if self.timeout_s is not None and math.isnan(self.timeout_s):
            raise errors.UsageError("timeout_s is not a number (NaN)")
        return Deadline(self.timeout_s)
