"""The gateway's client for the node's control socket, whose larger parts are in `node_api/`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client import Client
from p2pfs.client.argument_checks import Ref
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.json_records import decode
from p2pfs.gateway.common.master_keys import MasterKeyCache
from p2pfs.gateway.common.node_api.catalog import CatalogClient
from p2pfs.gateway.common.node_api.downloads import Downloads
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.node_api.uploads import Uploads
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http.streaming import Read
from p2pfs.health import dashboard_stats
from p2pfs.health.capacity_trend import ClusterUsage
from p2pfs.health.history import Events
from p2pfs.ledger.rows import Origin
from p2pfs.net.bulk_tls import BodyThreads

MAX_IDLE = 64
"""The maximum number of idle connections to the node that are kept between requests."""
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

    def __init__(self, address: str, threads: BodyThreads | None = None) -> None:
        super().__init__(address)
        self._calls.pool.threads = threads
        self._calls.pool.max_idle = MAX_IDLE
        self._path_cache: TtlCache[Resolved] = TtlCache(MAX_CACHED_PATHS)
        self._file_cache: TtlCache[bytes] = TtlCache(FILE_CACHE_BYTES)
        self.transport = Transport(self._calls, self._deadline)
        self.ledger = LedgerClient(self.transport)
        self.downloads = Downloads(self.transport)
        self.uploads = Uploads(self.transport, self.ledger)
        self.catalog = CatalogClient(self.transport)
        self.access = AccessClient(self.transport)
        self.dashboard = DashboardClient(self.transport)
        self.master_keys = MasterKeyCache(lambda **request: self._ask_kms(self._deadline(), **request))

    def resolve(self, ref: str) -> Resolved:
        """Resolve a REF, reading only the blocks on its path. A REF that starts with a CID is cached briefly."""
        if self._path_cache.get(ref) is None and not begins_with_cid(ref):  # a hit saves parsing the CID
            return self._resolve(ref)
        ttl_s = MAX_STALE_S / 2  # the response cache may add the other half
        return self._path_cache.get_or_fetch(ref, partial(self._resolve, ref), ttl_s)

    def _resolve(self, ref: str) -> Resolved:
        response = self._calls.parts(self._deadline(), Resolved, "RESOLVE", ref)
        try:
            data = b"".join(response)
        except errors.Encrypted:
            content = self._encrypted_object(ref)
            return Resolved(content.cid, "file", content.size, [content.cid], True, content)
        if len(data) == response.end.size:
            self._file_cache.put(str(response.end.cid), data, len(data) + ENTRY_OVERHEAD_BYTES)
        return response.end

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


# --- access -------------------------------------------------------------------------------------------
# Asks the node about tokens and access keys.

class Admitted(NamedTuple):
    """The response to ADMIT."""

    id: str
    role: str
    expires: int
    user: str = ""
    doubt: str = ""
    cookie: str = ""


class AccessClient:
    """The requests ADMIT, LOGOUT, TOKEN, SIGNER and KEYS. `Credentials` caches tokens and keys."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def admit(self, token: str, is_login: bool = False) -> Admitted:
        """Validate a token with the node, which makes a cookie for a login. Raises IdentityRefused or Forbidden."""
        return decode(Admitted, self._transport.query("ADMIT", {"token": token, "is_login": is_login}))

    def log_out(self, cookie: str) -> None:
        """End a login on every gateway. Raises IdentityRefused if it is none, and Unready without a Raft majority."""
        self._transport.query("LOGOUT", {"token": cookie})

    def personal_token(self, role: str, seconds: int, user: str, subject: str) -> tuple[str, int]:
        """Return a token for a person whom a provider has logged in, and its expiry."""
        issued = self._transport.query("TOKEN", {"role": role, "seconds": seconds, "user": user, "subject": subject})
        return issued["token"], issued["expires"]

    def signer(self, access_key: str, login: str | None = None) -> dict[str, Any]:
        """Return the permissions and the secret of an access key. Raises NotFound.

        Raises IdentityRefused if `login`, a console's session of that key, is logged out.
        """
        return self._transport.query("SIGNER", {"access_key": access_key, "restricted": True, "login": login})

    def record_key_use(self, access_key: str) -> None:
        """Record that an access key has signed a request."""
        self._transport.query("KEYS", {"do": "used", "access_key": access_key})


# --- the dashboard ------------------------------------------------------------------------------------
# Fetches the figures for the console's charts and history.

class DashboardClient:
    """The requests SHARDS, TRAFFIC, HISTORY and ROOM."""

    def __init__(self, transport: Transport) -> None:
        self._calls, self._deadline = transport.calls, transport.deadline

    def shards(self) -> str:
        """Return the state of the cluster's shards, one character per shard (see `health/dashboard_stats.py`)."""
        return dashboard_stats.parse_shards(self._calls.request(self._deadline(), "SHARDS", "cluster"))

    def traffic(self) -> list[dashboard_stats.TrafficSample]:
        """Return the cluster's traffic over the last hour."""
        return dashboard_stats.parse_traffic(self._calls.request(self._deadline(), "TRAFFIC", "cluster"))

    def history(self) -> Events:
        """Return the node's last failures, repairs, scrubs and alerts."""
        return decode(Events, self._calls.object(self._deadline(), "HISTORY"))

    def cluster_usage(self) -> ClusterUsage:
        """Return the cluster's totals, its space over time, and the forecast."""
        return decode(ClusterUsage, self._calls.object(self._deadline(), "ROOM", "usage"))
