"""Loads and validates a `Config` from defaults, the file, the environment and `-o`; later sources win.

Every problem raises a ConfigError that names the source, the key, the allowed values and the closest valid name.
"""

import dataclasses
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.base.ini import Setting
from p2pfs.base.secret_permissions import require_private
from p2pfs.config import oidc, value_types
from p2pfs.config.options import ALL_OPTIONS, SECTIONS, WEBHOOK_OPTIONS, Config, Option
from p2pfs.config.value_types import Secret
from p2pfs.config.webhooks import Webhook

MAX_FILE_BYTES = 1 << 20
MAX_SOCKET_PATH = 107
"""The longest path that fits in Linux's sockaddr_un.sun_path before the terminating zero (unix(7))."""
MIN_SLEEPING_SCRUB_S = 7 * 86400
"""A shard may wait a day for the window of `wake_at`, and the scrub's slack is a fifth of its period."""
PROVISION_VARIABLES = (
    "P2PFS_S3_ACCESS_KEY", "P2PFS_S3_ACCESS_KEY_FILE", "P2PFS_S3_SECRET_KEY", "P2PFS_S3_SECRET_KEY_FILE",
    "P2PFS_S3_BUCKETS", "P2PFS_S3_APPLY",
)
"""Variables that look like options, but name what `p2pfs-node s3` creates in the running node."""

KNOWN_KEYS = {
    section: [option.key for option in ALL_OPTIONS.values() if option.section == section] for section in SECTIONS
}


def load(
    path: str | os.PathLike[str] | None = None,
    overrides: Iterable[str] = (),
    environ: Mapping[str, str] | None = None,
) -> Config:
    """Load a node's configuration. `overrides` are `section.key=value` strings; `environ` defaults to os.environ.

    Raises ConfigError for anything unusable, including a secret that other users can read.
    """
    environ = os.environ if environ is None else environ
    settings: dict[str, Setting] = {}
    if path is not None:
        settings |= _from_file(os.path.expanduser(os.fspath(path)), environ)
    overriding = _from_environment(environ) | _from_overrides(overrides)
    settings |= overriding
    config = build_config(settings, environ)
    if path is not None and "storage.disks" not in overriding:
        config = dataclasses.replace(config, disks_file=Path(ini.absolute(os.path.expanduser(path))))
    return dataclasses.replace(
        config, secrets=_load_secrets(config, settings, environ),
        webhook_tokens=tuple(_load_webhook_tokens(config, settings, environ)),
    )


def merge_reloadable(old: Config, new: Config) -> tuple[Config, list[Option], list[Option]]:
    """Apply the reloadable options of `new` to `old`, as on SIGHUP.

    Return the result, the options that changed, and those that need a restart. Raises ConfigError if the result is
    inconsistent.
    """
    differing = [option for option in ALL_OPTIONS.values() if old.value(option) != new.value(option)]
    sections = {
        section: dataclasses.replace(
            getattr(old, section),
            **{
                option.key: new.value(option) for option in differing if option.section == section and option.reloadable
            },
        )
        for section in SECTIONS
    }
    merged = dataclasses.replace(old, secrets=new.secrets, webhook_tokens=new.webhook_tokens, **sections)
    _check_consistency(merged, {})
    applied = [option for option in differing if option.reloadable]
    if old.secrets != new.secrets and not any(option.name.startswith("cluster.secret") for option in applied):
        applied.append(ALL_OPTIONS["cluster.secret_file"])  # The same file has new content.
    for option in (ALL_OPTIONS[it] for it in WEBHOOK_OPTIONS):
        if option not in applied and any(old.token_of(it) != new.token_of(it) for it in new.value(option)):
            applied.append(option)
    return merged, applied, [option for option in differing if not option.reloadable]


def override_warnings(path: str, overrides: Iterable[str] = (), environ: Mapping[str, str] | None = None) -> list[str]:
    """Return a warning for each non-default setting in the file that the environment overrides. Raises ConfigError.

    Options in `overrides` are not reported, since the user set them deliberately.
    """
    environ = os.environ if environ is None else environ
    in_file, in_environment = _from_file(os.path.expanduser(path), environ), _from_environment(environ)
    lines = []
    for name in (in_file.keys() & in_environment) - _from_overrides(overrides).keys():
        option, written, effective = ALL_OPTIONS[name], in_file[name], in_environment[name]
        default, *values = (
            ini.read_value(text, option.kind.parse)
            for text in (option.default_text(environ), written.text, effective.text)
        )
        if values[0] not in (default, values[1]):
            shown = [option.kind.logged(value) for value in values]
            lines.append(f"{written.location}: {name} = {shown[0]} is overridden: {effective.location} sets {shown[1]}")
    return sorted(lines)


def absent_disks(config: Config) -> list[str]:
    """Return a line for each entry of `[storage] disks` that is not a directory now."""
    lines = []
    for path in dict.fromkeys(config.storage.disks):
        try:
            reason = "" if stat.S_ISDIR(path.stat().st_mode) else "it is not a directory"
        except FileNotFoundError:
            reason = "it does not exist; mount its disk, or create the directory on it"
            if re.search(r"[\s;]", str(path)):
                reason += "; if these are several paths, separate them by commas"
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
        if reason:
            lines.append(f"storage.disks: {path}: {reason}")
    return lines


# --- sources -------------------------------------------------------------------------------------------

def _from_file(path: str, environ: Mapping[str, str]) -> dict[str, Setting]:
    settings = parse_text(_read(path, "configuration file"), path)
    if settings.get("cluster.secret", Setting("", "")).text:
        _require_private(path, environ)
    return settings


def parse_text(text: str, path: str) -> dict[str, Setting]:
    """Parse a configuration file into settings by `section.key`. `path` is for messages. Raises ConfigError."""
    return ini.parse(text, path, KNOWN_KEYS)


def _from_environment(environ: Mapping[str, str]) -> dict[str, Setting]:
    by_variable = {option.variable: option for option in ALL_OPTIONS.values()}
    settings = {}
    for variable, value in environ.items():
        if not variable.startswith(tuple(f"P2PFS_{section.upper()}_" for section in SECTIONS)):
            continue
        if variable in PROVISION_VARIABLES:
            raise errors.ConfigError(f"environment variable {variable} works only with `p2pfs-node s3`; or unset it")
        if variable not in by_variable:
            raise errors.ConfigError(
                f"environment variable {variable[:80]} sets no option{ini.did_you_mean(variable, by_variable)}"
            )
        settings[by_variable[variable].name] = Setting(value, f"environment variable {variable}")
    return settings


def _from_overrides(overrides: Iterable[str]) -> dict[str, Setting]:
    settings = {}
    for override in overrides:
        name, equals, value = override.partition("=")
        section, dot, key = name.strip().partition(".")
        if not equals or not dot:
            # Do not quote the rest: without an = it may be a secret.
            prefix = re.match(rf"(?:{'|'.join(SECTIONS)})\.[a-z_]{{1,30}}|", name.strip())
            raise errors.ConfigError(f"-o {prefix[0] if prefix else ''}…: write it as -o section.key=value")
        if section not in SECTIONS:
            hint = ini.did_you_mean(section, SECTIONS)
            raise errors.ConfigError(f"-o {name[:80]}: there is no section {section[:40]}{hint}")
        ini.check_key(section, key, "-o", KNOWN_KEYS)
        settings[f"{section}.{key}"] = Setting(value, "-o")
    return settings


# --- validation ----------------------------------------------------------------------------------------

def build_config(settings: Mapping[str, Setting], environ: Mapping[str, str]) -> Config:
    """Build a validated `Config` from the settings and defaults, without reading secret files. Raises ConfigError."""
    values: dict[str, dict[str, Any]] = {section: {} for section in SECTIONS}
    for option in ALL_OPTIONS.values():
        setting = settings.get(option.name) or Setting(option.default_text(environ), "default")
        try:
            values[option.section][option.key] = ini.read_value(setting.text, option.kind.parse)
        except errors.UsageError as error:
            raise errors.ConfigError(f"{setting.location}: {option.name}: {error}") from None
    if "cluster.write_quorum" not in settings:
        values["cluster"]["write_quorum"] = min(values["cluster"]["write_quorum"], values["cluster"]["replicas"])
    config = Config(**{section: cls(**values[section]) for section, cls in SECTIONS.items()})
    _check_consistency(config, settings)
    return config


def _check_consistency(config: Config, settings: Mapping[str, Setting]) -> None:
    """Raise ConfigError for values that contradict each other."""
    node, cluster, repair = config.node, config.cluster, config.repair

    def reject(name: str, message: str) -> None:
        location = f"{settings[name].location}: " if name in settings else ""
        raise errors.ConfigError(location + message)

    if cluster.write_quorum > cluster.replicas:
        reject("cluster.write_quorum", (
            f"cluster.write_quorum = {cluster.write_quorum} is greater than "
            f"cluster.replicas = {cluster.replicas}; set write_quorum = {cluster.replicas}, or more replicas"
        ))
    if repair.probe_timeout > repair.probe_interval:
        reject("repair.probe_timeout", "repair.probe_timeout must not be longer than repair.probe_interval")
    if config.storage.wake_at and config.storage.scrub_period < MIN_SLEEPING_SCRUB_S:
        reject("storage.wake_at", "storage.wake_at scrubs once a day, so it needs a storage.scrub_period of 7d or more")
    for name, reason in oidc.inconsistencies(config.oidc.providers, config.oidc.s3_rules, config.oidc.console_rules):
        reject(name, reason)
    if cluster.secret and cluster.secret_file:
        reject("cluster.secret_file", "set cluster.secret or cluster.secret_file, not both")
    tls = {"tls_cert": cluster.tls_cert, "tls_key": cluster.tls_key, "tls_ca": cluster.tls_ca}
    missing = [f"cluster.{key}" for key, path in tls.items() if path is None]
    has_secret = bool(cluster.secret or cluster.secret_file)
    if 0 < len(missing) < len(tls):
        reject(missing[0], f"tls_cert, tls_key and tls_ca go together; missing: {', '.join(missing)}")
    if has_secret and not missing:
        reject("cluster.tls_ca", "set a cluster secret or tls_cert, tls_key and tls_ca, not both")
    if not has_secret and missing:
        hint = "set cluster.secret_file (p2pfs-node --new-secret makes a secret), or tls_cert, tls_key and tls_ca"
        if not value_types.is_loopback(node.listen):
            reject("node.listen", f"node.listen = {node.listen} admits other machines without authentication: {hint}")
        if cluster.seeds:
            reject("cluster.seeds", f"cluster.seeds requires authentication: {hint}")
    if value_types.is_wildcard(node.listen) and not node.advertise and node.always_on == "yes":
        reject("node.listen", (
            f"node.listen = {node.listen} is every interface: set node.advertise to the address that the other "
            "nodes can reach"
        ))
    if node.advertise and value_types.is_wildcard(node.advertise):
        reject("node.advertise", f"node.advertise = {node.advertise} is not an address that peers can connect to")
    gateway = config.gateway
    if (gateway.tls_cert is None) != (gateway.tls_key is None):
        given, absent = ("tls_key", "tls_cert") if gateway.tls_cert is None else ("tls_cert", "tls_key")
        reject(f"gateway.{given}", f"gateway.tls_cert and gateway.tls_key go together; gateway.{absent} is missing")
    share = gateway.share_listen
    if share and share in (gateway.listen, config.s3.listen, config.s3.website_listen) and not share.endswith(":0"):
        reject("gateway.share_listen", f"gateway.share_listen = {share} is taken: it needs a port of its own")
    if website := config.s3.website_listen:
        if website in (gateway.listen, config.s3.listen) and not website.endswith(":0"):
            reject("s3.website_listen", f"s3.website_listen = {website} is taken: websites need a port of their own")
        suffixes = tuple(f".{domain}" for domain in config.s3.website_domains.split())
        if shared := [name for name in gateway.names.split() if name.endswith(suffixes)]:
            reject("s3.website_domains", (
                f"{shared[0]} of gateway.names is below s3.website_domains: a site would share the console's cookies"
            ))
    if len(os.fsencode(config.control_path)) > MAX_SOCKET_PATH:
        reject("node.control", (
            f"the control socket's path is longer than {MAX_SOCKET_PATH} bytes: {config.control_path}; "
            "set node.control to a shorter one"
        ))


def _load_secrets(config: Config, settings: Mapping[str, Setting], environ: Mapping[str, str]) -> tuple[Secret, ...]:
    cluster = config.cluster
    for name, file in (("cluster.secret_file", cluster.secret_file), ("cluster.tls_key", cluster.tls_key)):
        if file is not None:
            _require_file(file, name, settings[name].location)
    for path in (cluster.tls_cert, cluster.tls_ca, config.gateway.tls_cert):
        if path is not None:
            _read(str(path), "certificate file")
    for key_file in (cluster.tls_key, config.gateway.tls_key):
        if key_file is not None:
            _require_private(str(key_file), environ)
    if cluster.secret_file is None:
        return value_types.spellings(cluster.secret) if cluster.secret else ()
    return _read_secrets(cluster.secret_file, environ)


def _load_webhook_tokens(
    config: Config, settings: Mapping[str, Setting], environ: Mapping[str, str]
) -> Iterator[tuple[Webhook, Secret]]:
    for name, webhook in ((key, it) for key in WEBHOOK_OPTIONS for it in config.value(ALL_OPTIONS[key])):
        if webhook.ca_file is not None:
            _read(str(webhook.ca_file), "certificate file")
        if (path := webhook.token_file) is not None:
            _require_file(path, f"the token_file of {webhook.name}", settings[name].location)
            _require_private(str(path), environ)
            token = _read(str(path), "token file").strip(ini.PADDING)
            if not re.fullmatch("[!-~]{1,8192}( [!-~]{1,8192})?", token):
                raise errors.ConfigError(f"{path} must hold one line of ASCII: a token, or a scheme and a token")
            yield webhook, Secret(token)


def read_secret_file(path: str) -> str:
    """Return the text of a private file. Raises ConfigError."""
    text = _read(path, "secret file").strip(ini.PADDING)
    _require_private(path, os.environ)
    return text


def _require_file(path: Path, name: str, location: str) -> None:
    """Raise ConfigError if the file does not exist. The path is not quoted because it may be the secret itself."""
    try:
        path.stat()
    except OSError as error:
        raise errors.ConfigError(f"{location}: {name} is not the path of a file: {error.strerror}") from None


def _read_secrets(path: Path, environ: Mapping[str, str]) -> tuple[Secret, ...]:
    _require_private(str(path), environ)
    secrets: list[Secret] = []
    for number, line in enumerate(_read(str(path), "secret file").split("\n"), 1):
        text = line.strip()
        if text and not text.startswith("#"):
            try:
                secrets += value_types.spellings(value_types.SECRET.parse(text))
            except errors.UsageError as error:
                raise errors.ConfigError(f"{path} line {number}: {error}") from None
    if not secrets:
        raise errors.ConfigError(f"{path} holds no secret; p2pfs-node --new-secret makes one")
    return tuple(dict.fromkeys(secrets))


def _read(path: str, description: str) -> str:
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        is_missing = isinstance(error, FileNotFoundError) and description == "configuration file"
        hint = "; p2pfs-node --print-config prints one, init and join write one" if is_missing else ""
        raise errors.ConfigError(f"cannot read the {description} {path}: {error.strerror}{hint}") from None
    if len(data) > MAX_FILE_BYTES:
        raise errors.ConfigError(f"the {description} {path} is longer than {MAX_FILE_BYTES} bytes")
    return ini.decode(data, description, path)


def _require_private(path: str, environ: Mapping[str, str]) -> None:
    """Raise ConfigError when group or others may read a file that holds a secret."""
    credentials = environ.get("CREDENTIALS_DIRECTORY")
    if credentials and os.path.dirname(os.path.abspath(path)) == os.path.abspath(credentials):
        return  # systemd grants access through an ACL, whose mask looks like group read permission.
    require_private(path, "a secret")
