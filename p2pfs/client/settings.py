"""Reads the user's client.ini, and chooses the node. Arguments override the environment, which overrides that file."""

import os
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.connection_pool import default_address, is_socket_path
lazy from p2pfs.base import ini
lazy from p2pfs.formats.ipld.import_profile import CHUNKERS

KEY_SOURCES = ("link", "key-file", "passphrase", "convergent")
"""The possible sources of an encryption key."""
MAX_BYTES = 4096
"""Size limit for client.ini and for secret files."""


def settings_path() -> str:
    """Return the path of client.ini, which need not exist."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    home = base if os.path.isabs(base) else os.path.expanduser("~/.config")  # XDG says to ignore a relative path
    return os.path.join(home, "p2pfs", "client.ini")


class NodeLocation(NamedTuple):
    """A node's address and the credentials for reaching it."""

    node: str = ""
    """Path of a control socket, or one or several HOST:PORT. Empty if unset."""
    tls_dir: str | None = None
    """Directory with the client's certificates, for HOST:PORT."""


class Settings(NamedTuple):
    """The settings in client.ini, with their defaults."""

    encrypt: str = "never"
    """Whether stores are encrypted by default: `never` or `always`."""
    key: str = "link"
    """The key source for encrypted stores: link, key-file, passphrase or convergent."""
    key_file: str | None = None
    """The key file, for storing and reading."""
    preserve: bool = False
    """Whether to store modes and times."""
    chunker: str | None = None
    """The chunker for names that have none yet. None leaves it to the node."""
    client: NodeLocation = NodeLocation()
    """The default node."""
    clusters: Mapping[str, NodeLocation] = MappingProxyType({})
    """Other nodes, by the name that the user gave their cluster."""


def read_settings(path: str | None = None) -> Settings:
    """Read client.ini, or return the defaults if there is none. Raises ConfigError if it is invalid or inaccessible."""
    path = path or settings_path()
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError):  # some services set HOME=/dev/null
        # A dangling symlink (to an unmounted volume, say) is an error: the missing file may require encryption.
        for candidate in (path, os.path.dirname(path), os.path.dirname(os.path.dirname(path))):
            if os.path.islink(candidate) and not os.path.exists(candidate):
                raise errors.ConfigError(f"{path}: {candidate} is a dangling symbolic link") from None
        return Settings()
    except OSError as error:
        raise errors.ConfigError(f"{path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise errors.ConfigError(f"{path}: over {MAX_BYTES} bytes; is it the right file?")
    return _parse(data, path)


def _parse(data: bytes, path: str) -> Settings:
    def read_local_path(text: str) -> str | None:
        return ini.read_path(text) if text else None

    location_keys: dict[str, Callable[[str], Any]] = {"node": _read_node, "tls_dir": read_local_path}
    store_keys = {
        "encrypt": _one_of("never", "always"),
        "key": _one_of(*KEY_SOURCES),
        "key_file": read_local_path,
        "preserve": _read_bool,
        "chunker": _one_of(*CHUNKERS),
    }
    schema = {"client": location_keys, "cluster NAME": location_keys, "store": store_keys}
    sections: dict[str, dict[str, Any]] = {}
    for name, setting in ini.parse(ini.decode(data, "configuration file", path), path, schema).items():
        section, _, key = name.rpartition(".")
        try:
            sections.setdefault(section, {})[key] = ini.read_value(setting.text, (location_keys | store_keys)[key])
        except errors.UsageError as error:
            raise errors.ConfigError(f"{setting.location}: {key}: {error}") from None
    clusters = {
        section.removeprefix("cluster ").strip('"'): NodeLocation(**values)  # also accept git's [cluster "work"]
        for section, values in sections.items() if section.startswith("cluster ")
    }
    return Settings(**sections.get("store", {}), client=NodeLocation(**sections.get("client", {})), clusters=clusters)


def _read_node(text: str) -> str:
    return ini.read_path(text) if text and is_socket_path(text) else text


def _read_bool(text: str) -> bool:
    words = {"yes": True, "true": True, "on": True, "1": True, "no": False, "false": False, "off": False, "0": False}
    if text.lower() not in words:
        raise errors.UsageError(f"{text[:40]!r} is not allowed; give yes or no")
    return words[text.lower()]


def _one_of(*words: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if (word := next((it for it in words if it.lower() == text.lower()), None)) is None:
            raise errors.UsageError(f"{text[:40]!r} is not allowed; give {' or '.join(words)}")
        return word

    return read


def find(given: NodeLocation, cluster: str | None, read: Callable[[], Settings]) -> NodeLocation:
    """Take the node and the TLS directory each from the first source that sets it. `read` loads client.ini on demand.

    Raises UsageError if the cluster is not in client.ini, or one source sets both a node and a cluster. Also raises
    ConfigError.
    """
    def from_environment() -> NodeLocation:
        node, tls_dir, cluster = (
            os.environ.get(f"P2PFS_{name}", "").strip() for name in ("NODE", "TLS_DIR", "CLUSTER")
        )
        return _resolve_source(
            NodeLocation(node, tls_dir or None), cluster, ("$P2PFS_NODE", "$P2PFS_CLUSTER"), read
        )

    def from_settings() -> NodeLocation:
        # An unreadable file belongs to another user (sudo keeps HOME), so ignore it.
        return read().client if os.access(settings_path(), os.R_OK) else NodeLocation()

    location = _resolve_source(given, cluster, ("--node", "--cluster"), read)
    for source in (from_environment, from_settings, lambda: NodeLocation(default_address())):
        if location.node and (location.tls_dir or is_socket_path(location.node)):
            break
        fallback = source()
        location = NodeLocation(location.node or fallback.node, location.tls_dir or fallback.tls_dir)
    return location


def _resolve_source(
    given: NodeLocation, cluster: str | None, names: tuple[str, str], read: Callable[[], Settings]
) -> NodeLocation:
    """Resolve one source, which gives either a node or a cluster name."""
    if not cluster:
        return given
    if given.node:
        raise errors.UsageError(f"{names[0]} and {names[1]} both select a node; give only one")
    clusters = read().clusters
    if cluster not in clusters:
        hint = ini.did_you_mean(cluster, clusters) if clusters else ", nor any other"
        raise errors.UsageError(f"{names[1]}: {settings_path()} has no [cluster {cluster}]{hint}")
    location = clusters[cluster]
    if not location.node:  # falling back to the next source would select another cluster
        raise errors.ConfigError(f"{settings_path()}: [cluster {cluster}] does not set node")
    return NodeLocation(location.node, given.tls_dir or location.tls_dir)
