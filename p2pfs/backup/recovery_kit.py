"""The recovery kit: all that a node needs besides its block disks, as one JSON object (docs/internals/STORE.md)."""

import base64
import hashlib
import json
from dataclasses import dataclass, field
from typing import Any

from p2pfs import errors
from p2pfs.buckets.master_keys import key_text
from p2pfs.buckets.master_keys.escrow import kit_digest, recovery_key
from p2pfs.buckets.master_keys.key_text import Key

FORMAT = "p2pfs-recovery-kit"
VERSION = 1
MAX_BYTES = 8 * 1024 * 1024
ENCRYPTED_HEADER = b"p2pfs encrypted recovery kit"


@dataclass(frozen=True)
class Kit:
    """The content of a kit."""

    node: str
    """The node's id."""
    settings: dict[str, str] = field(repr=False)
    """Its options by `section.key`, without secrets."""
    secrets: list[str] = field(repr=False)
    """The cluster secrets that it accepts, its own first."""
    own_secret: str = field(repr=False)
    """The secret that it generated for want of one, or empty."""
    files: dict[str, bytes] = field(repr=False)
    """The certificates, private keys and tokens that the options name, by path."""
    master_keys: list[Key]
    recovery_secret: bytes = field(default=b"", repr=False)
    """The one that the node has made for the escrow of master keys, if it could use no other."""

    def recovery_keys(self) -> list[bytes]:
        """Return the keys that may open an escrow. Under an operator's CA, one of the files is the secret."""
        secrets = (*(it.encode() for it in self.secrets), *self.files.values(), self.recovery_secret)
        return [recovery_key(it) for it in secrets if it]

    def contents(self) -> dict[str, str]:
        """Return a description of each thing that could not be made again, by a digest of it."""
        things = [
            *((it.encode(), "a cluster secret") for it in (*self.secrets, self.own_secret) if it),
            *((it, "the secret that recovers master keys") for it in (self.recovery_secret,) if it),
            *((data, f"the file {path}") for path, data in self.files.items()),
            *((text.encode(), "the targets of [alerts]") for name, text in self.settings.items()
              if text and name in ("alerts.webhooks", "alerts.command")),  # the disks have the other options
            *((it.material, f"the master key {it.name} version {it.version}") for it in self.master_keys),
        ]
        return {kit_digest(data): title for data, title in things}

    def encode(self) -> bytes:
        """Return the content of the file."""
        fields = {
            "format": FORMAT, "version": VERSION, "node": self.node, "settings": self.settings, "secrets": self.secrets,
            "own_secret": self.own_secret, "master_keys": key_text.encode(self.master_keys).decode().splitlines(),
            "files": {path: base64.b64encode(data).decode() for path, data in self.files.items()},
            "recovery_secret": base64.b64encode(self.recovery_secret).decode(),
        }
        return json.dumps(fields | {"sha256": _checksum(fields)}, indent=1).encode() + b"\n"


def parse(data: bytes) -> Kit:
    """Decode a kit that is not encrypted. Raises Corrupt."""
    try:
        fields = json.loads(data) if len(data) <= MAX_BYTES else None
        if not isinstance(fields, dict) or fields.get("format") != FORMAT:
            raise errors.Corrupt("it is not a recovery kit")
        if fields["version"] != VERSION:
            raise errors.Corrupt("a newer version of p2pfs wrote it")
        if fields.pop("sha256") != _checksum(fields):
            raise ValueError
        node, own_secret = _texts([fields["node"], fields["own_secret"]])
        _texts([*fields["settings"].values()])
        files = {path: base64.b64decode(text, validate=True) for path, text in fields["files"].items()}
        keys = key_text.parse("\n".join(_texts(fields["master_keys"])).encode()).keys
        recovery_secret = base64.b64decode(fields.get("recovery_secret", ""), validate=True)
        return Kit(node, fields["settings"], _texts(fields["secrets"]), own_secret, files, keys, recovery_secret)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise errors.Corrupt("it is damaged, or is not a recovery kit") from None


def _texts(value: object) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(it, str) for it in value):
        raise TypeError
    "".join(value).encode()  # raises for a lone surrogate
    return value


def _checksum(fields: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()
