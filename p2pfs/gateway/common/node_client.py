"""The gateway's client for the node's control socket, whose larger parts are in `node_api/`."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import Client, encrypted_names
from p2pfs.client.argument_checks import Ref
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.gateway.common.master_keys import MasterKeyCache
from p2pfs.gateway.common.node_api.downloads import Downloads
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.node_api.uploads import UploadClient
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http.streaming import Read
from p2pfs.ledger.rows import Origin
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.pins.gateway_verbs import FIND_PIN, VersionOf
from p2pfs.pins.verbs import PAGE, RESOLVE, ByRef, ListedPin, PageRequest
from p2pfs.protocol.limits import Limit

MAX_IDLE = 64
"""The maximum number of idle connections to the node that are kept between requests."""
LIMITED_SHARE = 16
"""The client of a limit has its own connections and caches, which are so many times smaller."""
MAX_CACHED_PATHS = 4096
FILE_CACHE_BYTES = 8 * 1024 * 1024
ENTRY_OVERHEAD_BYTES = 512
"""The memory overhead of a cached file, in addition to its content."""


class Resolved(NamedTuple):
    """The result of resolving a REF."""

    cid: CID
    type: str
    size: int | None
    """The size in bytes of a file, or of a symlink's target path."""
    trail: list[CID]
    """The root CID, followed by the CID of each path segment."""
    is_object: bool = False
    """Whether the REF names an object in a bucket."""
    encrypted: EncryptedContent | None = None
    """Set if `cid` is ciphertext. `size` is then that of the plaintext."""


class NodeClient(Client):
    """A client that all greenlets can share. It raises only P2pfsError.

    `resolve` is not in a part, because `GuardedNode` overrides it and shares the parts.
    """

    origin: Origin | None = None
    """What events say about its changes. `CallerNode` sets this, and has the checks of what a caller may do."""

    def __init__(self, address: str, threads: BodyThreads | None = None, limit: Limit | None = None) -> None:
        """With a `limit`, the node treats it as a limited client."""
        super().__init__(address)
        self.limit = self._calls.pool.limit = limit
        share = LIMITED_SHARE if limit else 1
        self._calls.pool.threads = threads
        self._calls.pool.max_idle = MAX_IDLE // share
        self._path_cache: TtlCache[Resolved] = TtlCache(MAX_CACHED_PATHS // share)
        self._file_cache: TtlCache[bytes] = TtlCache(FILE_CACHE_BYTES // share)
        self.transport = Transport(self._calls, self._deadline)
        self.ledger = LedgerClient(self.transport)
        self.downloads = Downloads(self.transport)
        self.uploads = UploadClient(self.transport)
        self.master_keys = MasterKeyCache(self.transport)

    def limited_to(self, limit: Limit) -> NodeClient:
        """Return a client of the same node that shares nothing with this one."""
        return NodeClient(self.address, self._calls.pool.threads, limit)

    def _encrypted_pin(self, ref: str) -> None:
        """A gateway never decrypts with the keys of the user that it runs as. The node refuses an encrypted name."""

    def _guarded(self, ref: str) -> str:
        return ref

    def _pin_behind(self, ref: str, error: errors.P2pfsError) -> None:
        if not isinstance(error, errors.Encrypted):
            raise error

    def is_encrypted_cid(self, ref: str) -> bool:
        """Return whether a REF begins with the CID of a pin that a client has encrypted. The node serves those."""
        try:
            root = CID.parse(ref.partition("/")[0])
        except errors.BadCid:
            return False
        return encrypted_names.is_encrypted(self._calls, root, self._deadline())

    def resolve(self, ref: str) -> Resolved:
        """Resolve a REF, reading only the blocks on its path. A REF that starts with a CID is cached briefly."""
        if self._path_cache.get(ref) is None and not begins_with_cid(ref):  # a hit saves parsing the CID
            return self._resolve(ref)
        ttl_s = MAX_STALE_S / 2  # the response cache may add the other half
        return self._path_cache.get_or_fetch(ref, partial(self._resolve, ref), ttl_s)

    def _resolve(self, ref: str) -> Resolved:
        response = self._calls.stream(self._deadline(), RESOLVE, ByRef(ref))
        try:
            data = b"".join(response)
        except errors.Encrypted:
            content = self._encrypted_object(ref)
            return Resolved(content.cid, "file", content.size, [content.cid], True, content)
        end = response.end
        if len(data) == end.size:
            self._file_cache.put(str(end.cid), data, len(data) + ENTRY_OVERHEAD_BYTES)
        return Resolved(end.cid, end.type, end.size, list(end.trail), end.is_object)

    def read(self, ref: Ref, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Like `Client.read`, but a small file that was just resolved is served from the cache."""
        data = self._file_cache.get(str(ref))
        if data is None and length is not None:
            return self.downloads.node_range(str(ref), offset, length)
        if data is None:
            return super().read(ref, offset, length)
        return iter([data[offset : None if length is None else offset + length]])

    def reader(self, resolved: Resolved) -> Read:
        """Return a function that reads ranges of a file's plaintext."""
        if resolved.encrypted is None:
            return partial(self.read, resolved.cid)
        return partial(self.read_plain, resolved.encrypted)

    def read_plain(self, content: EncryptedContent, offset: int, length: int) -> Iterator[bytes]:
        """Like `read` for encrypted content, which the node decrypts. Raises Corrupt."""
        return self.downloads.plain_range(content, offset, length)

    def versions_page(
        self, name: str, limit: int, after: str = "", is_removed: bool = False
    ) -> tuple[Sequence[ListedPin], str | None]:
        """Return a page of a name's live or restorable versions, and the next `after`."""
        page = self._call(PAGE, PageRequest(limit, after or None, name, is_removed))
        return page.pins, page.next

    def one_pin(self, name: str, version: str) -> ListedPin | None:
        """Return the version of a name with this ID or CID, if it is live or can be restored."""
        return next(iter(self._call(FIND_PIN, VersionOf(name, version))), None)
