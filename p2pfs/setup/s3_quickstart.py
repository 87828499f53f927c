"""Implements `p2pfs-node s3`, which turns an empty directory into an S3 server with an access key and buckets."""

import contextlib
import logging
import os
import time
from collections.abc import Mapping, MutableMapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access import key_format
from p2pfs.access.verbs import CREATE_KEY, KEYSECRET, LIST_KEYS, REMOVE_KEY, ByKey, NewKey, SecretRequest, all_keys
from p2pfs.admin.verbs import Applied
from p2pfs.base import ini
from p2pfs.buckets.gateway_verbs import CHANGE
from p2pfs.buckets.master_keys import key_text
from p2pfs.buckets.master_keys.verbs import KMS_NEW, KeyRequest
from p2pfs.buckets.names import is_bucket_name
from p2pfs.buckets.rows import BucketInfo
from p2pfs.buckets.transactions import write_bucket
from p2pfs.client.apply_file import read_declarations
from p2pfs.config import ALL_OPTIONS, Config, list_syntax, load, new_secret
from p2pfs.disks.datadir import disk_errors, write_atomically
from p2pfs.ledger.rows import ABSENT
from p2pfs.net.client_connection import Connection, connect
from p2pfs.setup import minio_variables
from p2pfs.setup.node_files import AUTHENTICATION_OPTIONS, NodeFiles, path_exists
lazy from p2pfs.client.client import Client

log = logging.getLogger(__name__)

CONFIG = "node.ini"
CONNECT_TIMEOUT_S = 10.0
ROLE = "admin"
KEY_VARIABLES = (
    ("P2PFS_S3_ACCESS_KEY", "P2PFS_S3_SECRET_KEY"), ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"),
    ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"),
)
"""The first pair that is set counts."""
ROOT_KEY_FILE = "root-key"
"""In the data directory: the access key that the variables named last."""
MINIO_DEFAULT = "minioadmin"
SECRETS_DIR = "/run/secrets"
"""Where a relative NAME_FILE is, as in MinIO. Docker and Podman mount secrets there."""
MAX_SECRET_FILE_CHARS = 4096
SAVE_VARIABLES = "P2PFS_SAVE_VARIABLES"
"""`no` in the image: a container gets its variables at every start, and removing one must take effect."""


class S3Settings(NamedTuple):
    """The access key and buckets that environment variables request."""

    access_key: str = ""
    """Empty to use an existing admin key or generate one."""
    secret_key: str = ""
    buckets: Mapping[str, str] = {}
    """The policy that each bucket is created with, or an empty string."""
    ignored: Mapping[str, str] = {}
    """MinIO's other variables."""
    master_keys: Sequence[key_text.Key] = ()
    apply_file: str = ""

    @property
    def warnings(self) -> list[str]:
        """A line for each ignored variable."""
        return [minio_variables.warning(it) for it in self.ignored]

    def __repr__(self) -> str:
        return f"Wanted({self.access_key!r}, buckets={tuple(self.buckets)})"


class S3Credentials(NamedTuple):
    """An access key. `is_generated` is True if it was just created with a random secret."""

    access_key: str
    secret_key: str
    is_generated: bool

    def __repr__(self) -> str:
        return f"Key({self.access_key!r})"


def pop_settings(environ: MutableMapping[str, str]) -> S3Settings:
    """Read the settings and remove them from the environment, so no child inherits the secret. Raises ConfigError."""
    access_key = secret_key = ""
    for names in KEY_VARIABLES:
        if not access_key:
            values = {name: _pop_value(environ, name) for name in names}
            if any(map(ini.unquote, values.values())):
                access_key, secret_key = _read_key(values, *names)
    buckets = _pop_buckets(environ, "MINIO_DEFAULT_BUCKETS")
    buckets |= {name: "" for name in _pop_buckets(environ, "P2PFS_S3_BUCKETS") if name not in buckets}
    minio_variables.translate_domain(environ)
    minio_variables.translate_browser(environ)
    master_keys = minio_variables.master_keys(ini.unquote(_pop_value(environ, minio_variables.KMS_KEY)))
    if apply_file := ini.unquote(environ.pop("P2PFS_S3_APPLY", "").strip(ini.PADDING)):
        read_declarations(apply_file)
    return S3Settings(access_key, secret_key, buckets, minio_variables.pop_ignored(environ), master_keys, apply_file)


def _pop_value(environ: MutableMapping[str, str], name: str) -> str:
    """Return a variable, or the content of the file that NAME_FILE names. The file takes precedence, as in MinIO."""
    value = environ.pop(name, "")
    if path := ini.unquote(environ.pop(f"{name}_FILE", "").strip(ini.PADDING)):
        try:
            with open(Path(SECRETS_DIR, path), encoding="utf-8-sig", errors="replace") as file:
                value = file.read(MAX_SECRET_FILE_CHARS).strip()
        except OSError as error:  # the path is not shown, in case it is the secret itself
            raise errors.ConfigError(f"{name}_FILE: cannot read that file: {error.strerror}") from None
        if not value:
            raise errors.ConfigError(f"{name}_FILE: that file is empty")
    return value.strip(ini.PADDING)


def _pop_buckets(environ: MutableMapping[str, str], variable: str) -> dict[str, str]:
    """Return the policy of each bucket in a list. Only Bitnami's variable has items of the form NAME:POLICY."""
    buckets = {}
    for name in list_syntax.words(environ.pop(variable, "").strip(ini.PADDING)):
        policy = ""
        if variable.startswith(minio_variables.PREFIX):
            name, _, policy = name.partition(":")
        if not is_bucket_name(name):
            raise errors.ConfigError(
                f"{variable}: {name[:80]!r} is not a bucket name: 3 to 63 of a-z, 0-9, hyphens and dots"
            )
        buckets[name] = minio_variables.anonymous_policy(name, policy or "none")
    return buckets


def _read_key(values: dict[str, str], access_name: str, secret_name: str) -> tuple[str, str]:
    """Return the access key and its secret. They are checked here, because `provision` removes the key it replaces."""
    access_key, secret_key = ini.unquote(values[access_name]), values[secret_name]
    if not access_key or not ini.unquote(secret_key):
        raise errors.ConfigError(f"{access_name} and {secret_name} must be set together")
    # Quotes may be part of a secret. Those around an access key cannot, so they show that nothing removed either.
    if access_key != values[access_name]:
        secret_key = ini.unquote(secret_key)
    if not key_format.ACCESS_KEY.fullmatch(access_key):
        raise errors.ConfigError(f"{access_name}: {key_format.ACCESS_KEY_RULE}")
    if not key_format.SECRET_KEY.fullmatch(secret_key):
        raise errors.ConfigError(f"{secret_name}: {key_format.SECRET_KEY_RULE}, without spaces")
    return access_key, secret_key


def ensure_node(folder: str, options: list[str], ignored: Mapping[str, str] | None = None) -> str:
    """Create a node in `folder` unless one exists, and return its configuration path. Raises Refused, ConfigError.

    `ignored` are MinIO's variables. They are checked first, so that a refused start saves no options.
    """
    path = str(Path(folder).expanduser() / CONFIG)
    if path_exists(Path(path)):
        minio_variables.check_ignored(ignored or {}, load(path, options))
    else:
        if path_exists(Path(path).with_name(".minio.sys")):
            raise errors.Refused(
                f"{folder} holds MinIO's data, which p2pfs cannot read: start p2pfs on an empty directory, and copy "
                "the buckets (p2pfs-cli manual migration)"
            )
        files = NodeFiles(path, [f"node.data_dir={folder}", *options], unsaved_options())
        minio_variables.check_ignored(ignored or {}, files.draft())
        with files.locked():
            files.write([new_secret()])
    return path


def unsaved_options() -> list[str]:
    """Return the options whose variables must be given at every start. Raises ConfigError."""
    value = ini.unquote(os.environ.get(SAVE_VARIABLES, "").strip(ini.PADDING)) or "yes"
    if value not in ("yes", "no"):
        raise errors.ConfigError(f"{SAVE_VARIABLES}: expected yes or no")
    return [name for name in ALL_OPTIONS if value == "no" or name.startswith(AUTHENTICATION_OPTIONS)]


def provision(config: Config, settings: S3Settings) -> S3Credentials:
    """Make sure that the running node has an access key and the requested buckets. Raises P2pfsError."""
    if ini.unquote(settings.secret_key) != settings.secret_key:
        log.warning("the S3 secret key in the environment is in quotes, which count as part of it")
    with contextlib.closing(connect(str(config.control_path), None, CONNECT_TIMEOUT_S, None)) as connection:
        if settings.access_key:
            _remove_previous_key(connection, config, settings.access_key)
        for master_key in settings.master_keys:  # before a client can cause a random default key
            _ensure_master_key(connection, master_key)
        key = _ensure_key(connection, settings) if settings.access_key else None  # a policy in the file may name it
        for name, policy in settings.buckets.items():
            transaction = write_bucket(BucketInfo(name, ABSENT, time.time_ns() // 1_000_000, policy=policy))
            # an existing bucket is left unchanged
            connection.call(CHANGE, transaction)
        if settings.apply_file:
            _apply(config, settings.apply_file)
        key = key or _ensure_key(connection, settings)  # last: after a failure, a random secret would never be shown
    if config.gateway.listen and config.gateway.key_login == "on":  # standard output is for a shell's variables
        log.info(
            "log in to the console at %s://%s/ with the access key %s and its secret",
            config.scheme(config.gateway.listen), config.gateway.listen, key.access_key,
        )
    return key


def _apply(config: Config, path: str) -> None:
    def show(it: Applied) -> None:
        log.info("%s: the %s %s is %s", path, it.kind, it.name, it.outcome)
        for warning in it.warnings:
            log.warning("%s: [%s %s] %s", path, it.kind, it.name, warning)

    try:
        with Client(str(config.control_path)) as client:
            client.apply(path, on_result=show)
    except errors.ConfigError as error:
        raise errors.ConfigError(f"{path}: {error}; health checks fail until you correct it and restart") from None


def is_replaced(settings: S3Settings, config: Config, access_key: str, secret_key: str) -> bool:
    """Return whether `provision` is going to remove this key. Until it has, the node must refuse the key itself."""
    if access_key == settings.access_key:
        return secret_key != settings.secret_key
    if not settings.access_key:
        return False
    if (previous := _recorded_key(config)) is None:
        return access_key == secret_key == MINIO_DEFAULT  # 0.9 kept no record, and everybody knows this secret
    return access_key == previous


def _recorded_key(config: Config) -> str | None:
    with disk_errors(f"cannot read {(record := config.node.data_dir / ROOT_KEY_FILE)}"):
        return record.read_text(encoding="ascii", errors="replace").strip() if record.exists() else None


def _remove_previous_key(connection: Connection, config: Config, name: str) -> None:
    """Revoke the key that the variables named before. `name` is recorded before its key exists, so none is missed."""
    if (previous := _recorded_key(config)) == name:
        return
    keys = {it.access_key for it in all_keys(partial(connection.call, LIST_KEYS)).keys}
    if previous is None and MINIO_DEFAULT in keys - {name} and not _secret_of(connection, MINIO_DEFAULT):
        previous = MINIO_DEFAULT
    if previous in keys:
        connection.call(REMOVE_KEY, ByKey(previous))
        log.info("removed the access key %s, which the variables named before", previous)
    write_atomically(config.node.data_dir / ROOT_KEY_FILE, f"{name}\n".encode())


def _ensure_key(connection: Connection, settings: S3Settings) -> S3Credentials:
    """Return the requested key, or else the oldest unrestricted admin key. Creates or replaces the key if needed."""
    keys = all_keys(partial(connection.call, LIST_KEYS)).keys
    admin_keys = sorted(
        (it.created, it.access_key) for it in keys
        if it.role == ROLE and not (it.bucket or it.prefix or it.expires)
    )
    name = settings.access_key or next((it for _, it in admin_keys if _secret_of(connection, it)), "")
    if name in {it.access_key for it in keys}:
        secret = _secret_of(connection, name)
        if secret and settings.secret_key in ("", secret):
            return S3Credentials(name, secret, is_generated=False)
        connection.call(REMOVE_KEY, ByKey(name))
    created = connection.call(CREATE_KEY, NewKey(ROLE, access_key=name, secret_key=settings.secret_key))
    return S3Credentials(created.access_key, created.secret_key, is_generated=not settings.secret_key)


def _secret_of(connection: Connection, name: str) -> str:
    """Return the secret of an access key, or "" if it `is_replaced`, or its cluster secret is lost."""
    try:
        return connection.call(KEYSECRET, SecretRequest(name)).secret_key
    except errors.Refused as error:
        if error.is_retryable:
            raise
        return ""


def _ensure_master_key(connection: Connection, key: key_text.Key) -> None:
    try:
        connection.call(KMS_NEW, KeyRequest(key.name, keys=key_text.encode([key]).decode()))
    except errors.Refused as error:
        if error.is_retryable:
            raise
        log.warning(
            "UNSAFE: %s is no backup of the master key %s (%s); use p2pfs-cli s3 kms export",
            minio_variables.KMS_KEY, key.name, error,
        )


def format_credentials(url: str, key: S3Credentials, is_terminal: bool) -> str:
    """Format the environment variables for S3 clients. Outside a terminal, the secret is shown only when new."""
    lines = [f"AWS_ENDPOINT_URL={url.rstrip('/')}", f"AWS_ACCESS_KEY_ID={key.access_key}"]
    if key.is_generated or is_terminal:
        lines.append(f"AWS_SECRET_ACCESS_KEY={key.secret_key}")
    else:
        lines.append("# the secret is unchanged; p2pfs-cli s3 key new makes another key")
    return "\n".join(lines) + "\n"
