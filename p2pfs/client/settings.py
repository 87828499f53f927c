"""The user's own settings, once for all that he does: client.ini."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from p2pfs import errors

KINDS = ("link", "key-file", "passphrase", "convergent")
"""Where the key of what is stored comes from."""
MAX_BYTES = 4096
"""Of client.ini, and of files with secrets."""


def settings_path() -> str:
    """Where client.ini is, if there is one."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    home = base if os.path.isabs(base) else os.path.expanduser("~/.config")  # a relative one is invalid, says XDG
    return os.path.join(home, "p2pfs", "client.ini")


class NodeLocation(NamedTuple):
    """A node, and how it is reached."""

    node: str = ""
    """Path of a control socket, or HOST:PORT; empty: not said."""
    tls_dir: str | None = None
    """Folder with the client's certificates, for HOST:PORT."""


class Settings(NamedTuple):
    """What client.ini says, and the defaults."""

    encrypt: str = "never"
    """never, or always."""
    key: str = "link"
    """Where the key comes from when a store is encrypted: link, key-file, passphrase or convergent."""
    key_file: str | None = None
    """The key file, for storing and reading."""
    preserve: bool = False
    """Store modes and times, too."""
    client: NodeLocation = NodeLocation()
    """The node to use."""
    clusters: Mapping[str, NodeLocation] = MappingProxyType({})
    """Other ones, by the name that the user gave their cluster."""


def read_settings(path: str | None = None) -> Settings:
    """client.ini; without it the defaults. Raises ConfigError for what it should not hold, or cannot be reached."""
    path = path or settings_path()
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError):  # HOME=/dev/null, as some services have it
        # A volume that is not mounted, say: what it says may be that nothing leaves this machine in plain.
        for way in (path, os.path.dirname(path), os.path.dirname(os.path.dirname(path))):
            if os.path.islink(way) and not os.path.exists(way):
                raise errors.ConfigError(f"{path}: {way} is a symbolic link that leads nowhere") from None
        return Settings()
    except OSError as error:
        raise errors.ConfigError(f"{path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise errors.ConfigError(f"{path}: over {MAX_BYTES} bytes; is it the right file?")
    return _parse(data, path)


def _parse(data: bytes, path: str) -> Settings:
    from p2pfs import ini  # here, as few users have the file

    def local(text: str) -> str | None:
        return ini.read_path(text) if text else None

    place: dict[str, Callable[[str], Any]] = {"node": _read_node, "tls_dir": local}
    store = {"encrypt": _one_of("never", "always"), "key": _one_of(*KINDS), "key_file": local, "preserve": _read_bool}
    known = {"client": place, "cluster NAME": place, "store": store}
    found: dict[str, dict[str, Any]] = {}
    for name, setting in ini.parse(ini.decode(data, "configuration file", path), path, known).items():
        section, _, key = name.rpartition(".")
        try:
            found.setdefault(section, {})[key] = ini.read_value(setting.text, (place | store)[key])
        except errors.UsageError as error:
            raise errors.ConfigError(f"{setting.place}: {key}: {error}") from None
    clusters = {
        section.removeprefix("cluster ").strip('"'): NodeLocation(**values)  # [cluster "work"], as git would have it
        for section, values in found.items() if section.startswith("cluster ")
    }
    return Settings(**found.get("store", {}), client=NodeLocation(**found.get("client", {})), clusters=clusters)


def _read_node(text: str) -> str:
    from p2pfs import ini
    from p2pfs.client.rpc.pool import is_socket_path

    return ini.read_path(text) if text and is_socket_path(text) else text


def _read_bool(text: str) -> bool:
    words = {"yes": True, "true": True, "on": True, "1": True, "no": False, "false": False, "off": False, "0": False}
    if text.lower() not in words:
        raise errors.UsageError(f"{text[:40]!r} is not allowed; give yes or no")
    return words[text.lower()]


def _one_of(*words: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text.lower() not in words:
            raise errors.UsageError(f"{text[:40]!r} is not allowed; give {' or '.join(words)}")
        return text.lower()

    return read
