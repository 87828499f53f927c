"""Translates the environment variables of a MinIO container, and says which of them have no effect."""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
import re
from collections.abc import MutableMapping

from p2pfs import errors, ini
from p2pfs.config import list_syntax
from p2pfs.core.master_keys import wrapping
from p2pfs.core.master_keys.key_text import Key

PREFIX = "MINIO_"
KMS_KEY = "MINIO_KMS_SECRET_KEY"
DOMAINS = "P2PFS_S3_DOMAINS"
_DOWNLOAD = ({"GetBucketLocation", "ListBucket"}, {"GetObject"})
_UPLOAD = (
    {"GetBucketLocation", "ListBucketMultipartUploads"},
    {"AbortMultipartUpload", "DeleteObject", "ListMultipartUploadParts", "PutObject"},
)
_POLICIES: dict[str, tuple[set[str], set[str]]] = {
    "none": (set(), set()), "private": (set(), set()), "download": _DOWNLOAD, "upload": _UPLOAD,
    "public": (_DOWNLOAD[0] | _UPLOAD[0], _DOWNLOAD[1] | _UPLOAD[1]),
}
"""What `mc anonymous set` allows everyone to do with the bucket, and with its objects."""
_TLS = "UNSAFE: requests are not encrypted unless [gateway] tls_cert and tls_key are set"
_ADVICE = {
    "KMS_AUTO_ENCRYPTION": "UNSAFE: objects are stored unencrypted until their bucket has a default (mc encrypt set)",
    "KMS_": "UNSAFE: no key server is used; back up the cluster's own master keys (p2pfs-cli s3 kms)",
    "SCHEME|CERT|OPTS": f"{_TLS}; the address is P2PFS_S3_LISTEN",
    "API_ROOT_ACCESS": "UNSAFE: the root key stays valid; leave it out of the environment, then p2pfs-cli s3 key rm",
    "POLICY_|ACCESS_MANAGEMENT": "UNSAFE: no external service is asked; only roles and bucket policies decide",
    "IDENTITY_OPENID_":
        "set P2PFS_OIDC_PROVIDERS, and P2PFS_OIDC_CONSOLE_RULES or P2PFS_OIDC_S3_RULES (p2pfs-cli manual login)",
    "IDENTITY_":
        "there is no login by LDAP, certificate or plugin; use OpenID Connect or access keys (p2pfs-cli manual login)",
    "BROWSER_REDIRECT_URL": "identity providers redirect to P2PFS_OIDC_CONSOLE_URL",
    "AUDIT_": "UNSAFE: requests are not recorded unless P2PFS_LOG_ACCESS is set",
    "CONFIG_ENV_FILE": "UNSAFE: nothing in that file applies, not even its key; put its variables into the environment",
    "STORAGE_CLASS_|ERASURE_": "UNSAFE: redundancy is set by P2PFS_CLUSTER_REPLICAS and P2PFS_CLUSTER_PARITY",
    "VOLUMES|DISTRIBUTED_|DATA_DIR": "UNSAFE: data is only in --data and P2PFS_STORAGE_DISKS, and on nodes that joined",
    "API_CORS_": "no origin is allowed until a bucket has CORS rules (mc cors set)",
    "NOTIFY_WEBHOOK_QUEUE_": "events wait in the ledger, up to P2PFS_S3_WEBHOOK_BACKLOG for each webhook",
    "NOTIFY_WEBHOOK_CLIENT_": "webhooks get a token, but no client certificate",
    "NOTIFY_":
        "events go only to webhooks that are enabled, or to those in P2PFS_S3_WEBHOOKS (p2pfs-cli manual events)",
    "ADDRESS|API_PORT": "use P2PFS_S3_LISTEN, such as 0.0.0.0:9000",
    "BROWSER|CONSOLE_": "the console is at P2PFS_GATEWAY_LISTEN; an empty value turns it off",
    "PROMETHEUS_": "metrics are at /metrics of P2PFS_GATEWAY_LISTEN, and need p2pfs-cli token",
    "REGION|SITE_REGION": "every region is accepted",
    "SERVER_URL": "behind a proxy, set P2PFS_GATEWAY_TRUSTED_PROXIES",
    "LOGGER_": "the log goes to standard error; see P2PFS_LOG_FORMAT",
    "COMPRESS": "objects are not compressed",
}
"""The messages about the variables whose names begin with a pattern after PREFIX. The first match counts."""


def anonymous_policy(bucket: str, name: str) -> str:
    """Return the bucket policy that MinIO calls `name`, or "" for a private bucket. Raises ConfigError."""
    if name not in _POLICIES:
        raise errors.ConfigError(f"MINIO_DEFAULT_BUCKETS: {name[:80]!r} is none of {', '.join(_POLICIES)}")
    statements = [
        {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": [f"s3:{it}" for it in sorted(actions)],
         "Resource": [f"arn:aws:s3:::{resource}"]}
        for actions, resource in zip(_POLICIES[name], (bucket, f"{bucket}/*"), strict=True) if actions
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements}) if statements else ""


def master_keys(text: str) -> list[Key]:
    """Return the master keys for a value of KMS_KEY, `NAME:BASE64`. Raises ConfigError.

    MinIO uses that key for SSE-S3 too. So the default key is derived from it, and the variable is a backup of both.
    """
    if not text:
        return []
    name, _, encoded = text.rpartition(":")
    with contextlib.suppress(ValueError, errors.UsageError):
        key = Key(wrapping.key_name(name), 1, base64.b64decode(encoded, validate=True))
        if len(key.material) == wrapping.KEY_BYTES:
            default = Key(wrapping.DEFAULT_KEY, 1, hmac.digest(key.material, b"p2pfs 1 default master key", "sha256"))
            return [key] if key.name == default.name else [key, default]
    raise errors.ConfigError(f"{KMS_KEY}: expected a name, a colon and {wrapping.KEY_BYTES} bytes in base64")


def translate_domain(environ: MutableMapping[str, str]) -> None:
    """Turn MINIO_DOMAIN into our variable, unless that is set. Raises ConfigError."""
    if DOMAINS in environ:
        return
    domains = list_syntax.words(environ.pop("MINIO_DOMAIN", "").strip(ini.PADDING).lower())
    if not all(re.fullmatch("[a-z0-9.-]+", it) for it in domains):
        raise errors.ConfigError("MINIO_DOMAIN: expected names such as s3.example.org, without a scheme or a port")
    if domains:
        environ[DOMAINS] = " ".join(domains)


def pop_ignored(environ: MutableMapping[str, str]) -> list[str]:
    """Remove MinIO's remaining variables, and return a warning for each. Values may be secret, and are never shown."""
    warnings = []
    for name in sorted(it for it in environ if it.startswith(PREFIX)):
        del environ[name]
        advice = next((f": {text}" for start, text in _ADVICE.items() if re.match(start, name[len(PREFIX):])), "")
        warnings.append(f"{name[:80]} is ignored{advice}")
    return warnings
