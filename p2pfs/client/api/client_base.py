"""State shared by all client methods: the connection pool, the user's secrets and the timeout."""

import math
import os
from collections.abc import Callable, Sequence
from typing import Any, Self

from p2pfs import errors
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.encryption_secrets import Passphrase, Secrets
from p2pfs.client.part_files import local_path
from p2pfs.client.rpc.calls import Calls, ResponseStream
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.settings import NodeLocation, find
from p2pfs.formats.crypt import is_link
from p2pfs.protocol.verbs import Streaming, Verb
lazy from p2pfs.client import encrypted_names
lazy from p2pfs.client.download import decrypt
lazy from p2pfs.client.encrypted_links import EncryptedRef
lazy from p2pfs.client.encrypted_names import EncryptedPin
lazy from p2pfs.formats.crypt.encrypted_content import EncryptedContent
lazy from p2pfs.formats.crypt.links import EncryptedLink


@checks_arguments
class ClientBase:
    """A client of a node, reached over its control socket or at HOST:PORT."""

    def __init__(
        self, address: str | os.PathLike[str] | Sequence[str] | None = None, *,
        tls_dir: str | os.PathLike[str] | None = None, timeout_s: float | None = None,
        key_file: str | os.PathLike[str] | None = None, passphrase: Passphrase | None = None,
        cluster: str | None = None, failover: bool = True, offline: bool = False,
    ) -> None:
        """Configure the client. No connection is opened yet.

        `address` is the path of a control socket, or HOST:PORT (with `tls_dir`). Alternatively, `cluster` names a
        cluster in client.ini. The defaults come from $P2PFS_NODE or $P2PFS_CLUSTER and $P2PFS_TLS_DIR, then from
        client.ini, then from the socket in the default data directory.

        Several HOST:PORT are a list, or separated by commas. If the first does not answer, the client goes on at the
        others, or at any member that it has heard of, and warns through the logger `p2pfs.client`. Methods that
        are about one node, such as `drain`, stay at the first. With `failover=False`, all do.

        A node that may have missed a store raises Unavailable for names. With `offline`, it gives the newest version
        that it knows, and the same logger says how old that knowledge is.

        `timeout_s` limits each operation as a whole. Without it, an operation runs as long as it makes progress, and
        fails after 60 s of silence. `key_file` and `passphrase` (text, bytes or a function called on demand) are for
        encrypted content, unless it is read by a link that contains the key.
        """
        self.timeout_s = timeout_s
        self._secrets = Secrets(key_file, passphrase)
        if not isinstance(address, (str, os.PathLike, type(None))):
            if not address or not all(isinstance(it, str) for it in address):
                raise errors.UsageError("address: a list must have one or more HOST:PORT, as text")
            address = ",".join(address)
        given = NodeLocation(local_path(address or ""), None if tls_dir is None else local_path(tls_dir))
        location = find(given, cluster, lambda: self._secrets.settings)
        self._calls = Calls(Pool(location.node, location.tls_dir, failover, offline))
        self._arguments = location, key_file, failover, offline

    def __getstate__(self) -> dict[str, Any]:
        """Return the arguments for another process: the node, and the paths of secrets, but no secret."""
        (node, tls_dir), key_file, failover, offline = self._arguments
        return {
            "address": _absolute(node) if self._calls.pool.is_local else node, "tls_dir": _absolute(tls_dir),
            "timeout_s": self.timeout_s, "key_file": _absolute(key_file), "failover": failover, "offline": offline,
        }

    def __setstate__(self, arguments: dict[str, Any]) -> None:
        ClientBase.__init__(self, **arguments)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the idle connections."""
        self._calls.pool.close()

    @property
    def address(self) -> str:
        """The socket path or HOST:PORT of the node in use."""
        return self._calls.pool.address

    def _encrypted_object(self, ref: str) -> EncryptedContent:
        """Return the content of an object for which the node raised Encrypted."""
        return decrypt.find_object(self._calls, ref, self._deadline())

    def _encrypted(self, link: str) -> EncryptedRef:
        return EncryptedRef(self._calls, self._secrets, EncryptedLink.parse(link), self._deadline())

    def _find_encrypted(self, ref: str) -> EncryptedRef | None:
        """Return what decrypts a link, or another REF of what a client has encrypted. Raises NotFound."""
        if is_link(ref):
            return self._encrypted(ref)
        pin = self._encrypted_pin(ref)
        return None if pin is None else self._unlock(pin)

    def _encrypted_pin(self, ref: str) -> EncryptedPin | None:
        return encrypted_names.find(self._calls, ref, self._deadline())

    def _guarded(self, ref: str) -> str:
        return encrypted_names.guarded(self._calls, ref, self._deadline())

    def _pin_behind(self, ref: str, error: errors.P2pfsError) -> EncryptedPin | None:
        """Return the encrypted pin that has caused the error, or None for an encrypted object. Else raise it again."""
        pin = encrypted_names.behind(self._calls, ref, error, self._deadline())
        if pin is None and not isinstance(error, errors.Encrypted):
            raise error
        return pin

    def _unlock(self, pin: EncryptedPin) -> EncryptedRef:
        link = pin.link(self._calls, self._secrets, deadline := self._deadline())
        return EncryptedRef(self._calls, self._secrets, link, deadline, pin.ref)

    def _node_ref(self, ref: Ref) -> str:
        """Return the REF to send to the node. An encrypted link becomes the REF of its ciphertext, without the key."""
        ref = ref_text(ref)
        return self._encrypted(ref).node_ref() if is_link(ref) else ref

    def _call[Request, Response](self, verb: Verb[Request, Response], request: Request) -> Response:
        return self._calls.call(self._deadline(), verb, request)

    def _rows[Request, Part, Response](
        self, verb: Streaming[Request, Part, Response], request: Request
    ) -> ResponseStream[Part, Response]:
        return self._calls.rows(self._deadline(), verb, request)

    def _run[Request, Part, Response](
        self, verb: Streaming[Request, Part, Response], request: Request, progress: Callable[[Part], object] | None
    ) -> Response:
        return self._calls.run(self._deadline(), verb, request, progress)

    def _deadline(self) -> Deadline:
        if self.timeout_s is not None and math.isnan(self.timeout_s):
            raise errors.UsageError("timeout_s is not a number (NaN)")
        return Deadline(self.timeout_s)


def _absolute(path: str | os.PathLike[str] | None) -> str | None:
    """A worker may have another current directory."""
    return None if path is None else os.path.join(os.getcwd(), path)
