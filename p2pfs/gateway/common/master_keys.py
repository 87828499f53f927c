"""Wraps and unwraps the keys of objects in the gateway, with master keys that it gets from the node and caches."""

from collections.abc import Mapping
from typing import Any

from p2pfs.buckets.master_keys import wrapping
from p2pfs.buckets.master_keys.registry import MAX_VERSIONS
from p2pfs.buckets.master_keys.verbs import KMS_CURRENT, KMS_MATERIAL, KeyRequest, Material
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.protocol.verbs import Verb

CURRENT_TTL_S = 1.0
"""How long after a rotation new objects may still get the previous version."""
MATERIAL_TTL_S = 60.0


class MasterKeyCache:
    """The gateway's view of the master keys.

    Methods raise NotFound for an unknown name, and Unready if no reachable member has the key.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._cache: TtlCache[bytes] = TtlCache(2 * MAX_VERSIONS)

    def check(self, name: str = DEFAULT_KEY) -> None:
        """Raise unless `wrap` works with this key now. The default key is created on first use."""
        self._material(KMS_CURRENT, name, CURRENT_TTL_S)

    def wrap(self, object_key: bytes, name: str = DEFAULT_KEY) -> dict[str, str]:
        """Return the encryption metadata that holds `object_key`. Call it just before the row is written."""
        return wrapping.wrap(self._material(KMS_CURRENT, name, CURRENT_TTL_S), object_key)

    def unwrap(self, metadata: Mapping[str, Any]) -> bytes:
        """Return an object's key. Also raises Corrupt."""
        return wrapping.unwrap(self._material(KMS_MATERIAL, wrapping.master_of(metadata), MATERIAL_TTL_S), metadata)

    def _material(self, verb: Verb[KeyRequest, Material], name: str, ttl_s: float) -> bytes:
        def fetch() -> bytes:
            return bytes.fromhex(self._transport.call(verb, KeyRequest(name)).material)

        return self._cache.get_or_fetch(f"{verb.action} {name}", fetch, ttl_s)
