"""Answers what MinIO serves beside S3: its health checks, and its admin API with a pointer to our commands.

A bucket may be named `minio`. It loses only unsigned path-style reads of the four keys that are health checks.
"""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import parse_qs

from p2pfs import errors, green
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response

PREFIX = "/minio/"
LIVE, READY, WRITE, READ = (f"{PREFIX}health/{name}" for name in ("live", "ready", "cluster", "cluster/read"))
ADMIN_AGENT = "madmin-go/"
"""The library with which `mc admin` and other programs call MinIO's admin API."""
PROBE_S = 2.0
"""How long a check waits for the node, and so for the Raft leader."""
CACHE_S = 0.5
"""Checks need no credentials, so their rate must not decide how often the leader is asked."""
_KEYS = "p2pfs-cli s3 key new, ls or rm"
_COMMANDS = {
    "user": _KEYS, "service-account": _KEYS, "access-key": _KEYS, "group": _KEYS,
    "polic": "p2pfs-cli s3 key new --role=ROLE --bucket=BUCKET, or a bucket policy", "quota": "p2pfs-cli s3 quota",
    "kms": "p2pfs-cli s3 kms", "config": "node.ini, which p2pfs-node --print-config explains",
    "heal": "p2pfs-cli audit", "info": "p2pfs-cli status",
}
"""The command to suggest for a MinIO admin request, by a word in its path."""


class MinioEndpoints:
    """The endpoints below /minio/."""

    def __init__(self) -> None:
        self._cache: TtlCache[dict[str, int]] = TtlCache(2)

    def respond(self, request: S3Request) -> S3Response | None:
        """Answer a request whose path begins with PREFIX, or return None if it is an S3 request. Raises S3Error."""
        if request.address.is_virtual_hosted:
            return None
        if ADMIN_AGENT in request.headers.get("user-agent", "") and request.path not in (LIVE, READY, WRITE, READ):
            response = _refuse_admin(request)
            response.operation, response.error_code = "MinioAdmin", "NotImplemented"
            return response
        if request.method in ("GET", "HEAD") and request.path in (LIVE, READY, WRITE, READ) and request.claim is None:
            response = self._check_health(request)
            response.operation = "HealthCheck"
            return response
        return None

    def _check_health(self, request: S3Request) -> S3Response:
        headers = {"Cache-Control": "no-store"}
        if request.path == LIVE:
            return S3Response(headers=headers)
        state = self._readiness(request, is_local=request.path == READY)
        if "write_quorum" in state and request.path == WRITE:
            headers["X-Minio-Write-Quorum"] = str(state["write_quorum"])
        is_up = not state.get("is_down") and not state.get("is_provisioning")
        if request.path == WRITE:
            is_up = is_up and bool(state["can_write"])
        if request.path != READY and parse_qs(request.raw_query).get("maintenance") == ["true"]:
            may_stop = is_up and state.get("others_can_write" if request.path == WRITE else "others_can_read")
            return S3Response(status=200 if may_stop else 412, headers=headers)
        return S3Response(status=200 if is_up else 503, headers=headers)

    def _readiness(self, request: S3Request, is_local: bool) -> dict[str, int]:
        def fetch() -> Any:
            try:
                with green.deadline(PROBE_S, "a health check"):
                    return request.node.ledger.rows(readiness=True, allow_stale=is_local)["readiness"]
            except errors.P2pfsError:
                return {"is_down": True}

        return self._cache.get_or_fetch("node" if is_local else "cluster", fetch, CACHE_S)


def _refuse_admin(request: S3Request) -> S3Response:
    """Refuse in JSON, the only form of error that `mc admin` prints."""
    command = next((text for word, text in _COMMANDS.items() if word in request.path), "p2pfs-cli --help")
    message = f"This server is p2pfs, which does not have MinIO's admin API. Use {command} (p2pfs-cli manual migration)"
    body = json.dumps({"Code": "NotImplemented", "Message": message, "RequestId": request.id})
    return S3Response(body.encode(), 501, content_type="application/json")
