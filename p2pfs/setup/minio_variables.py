"""Translates the environment variables of a MinIO container, and says which of them have no effect.

The node does not start while one of those asks for a protection that it would not give.
"""

import base64
import contextlib
import hmac
import json
import os
import re
from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.buckets.master_keys import wrapping
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.config import Config, Secret, list_syntax
from p2pfs.config.value_types import is_wildcard
from p2pfs.config.webhooks import WEBHOOKS, Webhook
from p2pfs.disks.datadir import write_atomically

PREFIX = "MINIO_"
KMS_KEY = "MINIO_KMS_SECRET_KEY"
DOMAINS = "P2PFS_S3_DOMAINS"
KEY_LOGIN = "P2PFS_GATEWAY_KEY_LOGIN"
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
_OFF = "(off|false|f|0|no|disabled)"
_ON = f"(?!{_OFF}$).+"


class _Protection(NamedTuple):
    """What some variables ask for."""

    names: str
    """A pattern for the start of a name, after PREFIX."""
    values: str
    """A pattern for the values that ask for it."""
    loss: str
    is_given: Callable[[Config], bool] = lambda config: False


def _has_https(config: Config) -> bool:
    return config.scheme(config.s3.listen) == "https"


def _has_one_interface(config: Config) -> bool:
    return not config.s3.listen or not is_wildcard(config.s3.listen)


def _has_one_console_interface(config: Config) -> bool:
    return not config.gateway.listen or not is_wildcard(config.gateway.listen)


def _is_redundant(config: Config) -> bool:
    return len(config.storage.disks) > 1 or bool(config.cluster.seeds)


_NO_TLS = "requests would not be encrypted; set P2PFS_GATEWAY_AUTO_HTTPS=on, or [gateway] tls_cert and tls_key"
_ONE_DISK = "there would be one copy, in --data; set P2PFS_STORAGE_DISKS, or P2PFS_CLUSTER_SEEDS"
_S3_EVERYWHERE = "S3 would listen on every interface; set P2PFS_S3_LISTEN"
_CONSOLE_EVERYWHERE = "the console would listen on every interface; set P2PFS_GATEWAY_LISTEN"
_NO_FILE = "nothing in that file would apply; put its settings into the environment"
_HOST = r"""(?![\s"']*(0\.0\.0\.0|\[::\])?:\d).+"""
_PROTECTIONS = (
    _Protection("KMS_AUTO_ENCRYPTION", _ON, "objects would be stored unencrypted; give each bucket a default "
                "encryption instead (P2PFS_S3_APPLY, or mc encrypt set)"),
    _Protection("KMS_(?!AUTO_)|SSE_", _ON, "no key server is used; p2pfs has its own master keys (p2pfs-cli s3 kms)"),
    _Protection("SCHEME", "https", _NO_TLS, _has_https),
    _Protection("CERT", ".+", _NO_TLS, _has_https),
    _Protection("OPTS", r"(.*\s)?(--certs-dir|-S)\b.*", _NO_TLS, _has_https),
    _Protection("ADDRESS", _HOST, _S3_EVERYWHERE, _has_one_interface),
    _Protection("INTERFACE", ".+", _S3_EVERYWHERE, _has_one_interface),
    _Protection("OPTS", rf".*--address[=\s]{_HOST}", _S3_EVERYWHERE, _has_one_interface),
    _Protection("CONSOLE_ADDRESS", _HOST, _CONSOLE_EVERYWHERE, _has_one_console_interface),
    _Protection("OPTS", rf".*--console-address[=\s]{_HOST}", _CONSOLE_EVERYWHERE, _has_one_console_interface),
    _Protection("API_ROOT_ACCESS", _OFF, "the root key would be valid; leave it out, then p2pfs-cli s3 key rm"),
    _Protection("POLICY_|IAM_OPA_|ACCESS_MANAGEMENT", _ON, "no other service is asked; roles and policies decide"),
    _Protection("STS_DURATION|BROWSER_SESSION_DURATION", ".+", "sessions would have their usual lifetimes"),
    _Protection("WORM", _ON, "objects could be overwritten; use object lock, or keys with the role backup"),
    _Protection("AUDIT_(.*ENABLE|LOGGER_HTTP_)", _ON, "requests would not be recorded; set P2PFS_LOG_ACCESS",
                lambda config: bool(config.log.access)),
    _Protection("CONFIG(_ENV_FILE)?$", ".+", _NO_FILE),
    _Protection("OPTS", r".*--config[=\s].*", _NO_FILE),
    _Protection("STORAGE_CLASS_(STANDARD|RRS)|ERASURE_", "(?!EC:0$).+", _ONE_DISK, _is_redundant),
    _Protection("DISTRIBUTED_", _ON, _ONE_DISK, _is_redundant),
    _Protection("VOLUMES|ARGS|ENDPOINTS", r".*(\.\.\.|\s|://).*", _ONE_DISK, _is_redundant),
)
_ADVICE = {
    "AUDIT_": "requests are recorded in P2PFS_LOG_ACCESS",
    "STORAGE_CLASS_|ERASURE_": "redundancy is set by P2PFS_CLUSTER_REPLICAS and P2PFS_CLUSTER_PARITY",
    "VOLUMES|DISTRIBUTED_|DATA_DIR": "data is only in --data and P2PFS_STORAGE_DISKS, and on nodes that joined",
    "IDENTITY_OPENID_":
        "set P2PFS_OIDC_PROVIDERS, and P2PFS_OIDC_CONSOLE_RULES or P2PFS_OIDC_S3_RULES (p2pfs-cli manual login)",
    "IDENTITY_":
        "there is no login by LDAP, certificate or plugin; use OpenID Connect or access keys (p2pfs-cli manual login)",
    "BROWSER_REDIRECT_URL": "identity providers redirect to P2PFS_OIDC_CONSOLE_URL",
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


def translate_browser(environ: MutableMapping[str, str]) -> None:
    """With MINIO_BROWSER=off, no access key opens the console. Its port stays, for metrics and tokens."""
    if KEY_LOGIN not in environ and re.fullmatch(_OFF, _plain(environ.get("MINIO_BROWSER", "")), re.IGNORECASE):
        del environ["MINIO_BROWSER"]
        environ[KEY_LOGIN] = "off"


def pop_ignored(environ: MutableMapping[str, str]) -> dict[str, str]:
    """Remove MinIO's remaining variables, and return them. Values may be secret, and must never be shown."""
    return {name: _plain(environ.pop(name)) for name in sorted(environ) if name.startswith(PREFIX)}


def check_ignored(ignored: Mapping[str, str], config: Config) -> None:
    """Raise ConfigError if a variable asks for a protection that this configuration does not give."""
    losses: dict[str, str] = {}
    for name, value in ignored.items():
        for it in (it for it in _PROTECTIONS if re.match(it.names, name.removeprefix(PREFIX))):
            if re.fullmatch(it.values, value, re.IGNORECASE | re.DOTALL) and not it.is_given(config):
                losses.setdefault(it.loss, name[:80])
    if losses:
        listed = " ".join(f"{name}: {loss}." for loss, name in losses.items())
        raise errors.ConfigError(f"{listed} To start without that protection, remove the variable")


def warning(name: str) -> str:
    """Return the log line about an ignored variable."""
    advice = next((f": {text}" for start, text in _ADVICE.items() if re.match(start, name.removeprefix(PREFIX))), "")
    return f"{name[:80]} is ignored{advice}"


def _plain(value: str) -> str:
    return ini.unquote(value.strip(ini.PADDING))


# --- webhooks: MINIO_NOTIFY_WEBHOOK_* become `[s3] webhooks` --------------------------------------------

WEBHOOK_PREFIX = "MINIO_NOTIFY_WEBHOOK_"
WEBHOOKS_VARIABLE = "P2PFS_S3_WEBHOOKS"
DEFAULT_WEBHOOK = "_"
"""MinIO's name for the webhook whose variables have no suffix."""
_ENABLED = ("on", "true", "1", "t", "enabled")


def pop_webhooks(environ: MutableMapping[str, str]) -> dict[Webhook, Secret]:
    """Remove the enabled webhooks from the environment, and return them with their tokens. Raises ConfigError.

    None is taken if our own variable is set.
    """
    def pop(name: str) -> str:
        return ini.unquote(environ.pop(f"{WEBHOOK_PREFIX}{name}", "").strip(ini.PADDING))

    webhooks = {}
    names = () if WEBHOOKS_VARIABLE in environ else sorted(environ)
    matches = (re.fullmatch(rf"{WEBHOOK_PREFIX}ENABLE(_.+)?", name) for name in names)
    for suffix in [match[1] or "" for match in matches if match]:
        if pop(f"ENABLE{suffix}").lower() in _ENABLED:
            url = pop(f"ENDPOINT{suffix}").replace(",", "%2C").replace(" ", "%20")
            try:
                webhook = WEBHOOKS.parse(f"{suffix[1:] or DEFAULT_WEBHOOK} {url}")[0]
            except errors.UsageError as error:
                raise errors.ConfigError(f"{WEBHOOK_PREFIX}ENDPOINT{suffix[:80]}: {error}") from None
            webhooks[webhook] = Secret(pop(f"AUTH_TOKEN{suffix}"))
    return webhooks


def configure_webhooks(webhooks: dict[Webhook, Secret], folder: str, environ: MutableMapping[str, str]) -> None:
    """Write the tokens to files in `folder`, and set our variable. Raises P2pfsError."""
    entries = []
    for webhook, token in webhooks.items():
        path = Path(folder, f"webhook-{webhook.name}.token").absolute()
        if token:
            write_atomically(path, os.fsencode(token.reveal()))
        entries.append(str(webhook._replace(token_file=path if token else None)))
    if entries:
        environ[WEBHOOKS_VARIABLE] = ", ".join(entries)
