"""Keeps the options of a node with disks in `data_dir`, from where they are copied with its metadata."""

import contextlib
import json
import logging
from pathlib import Path

from p2pfs import errors
from p2pfs.config import ALL_OPTIONS, Config
from p2pfs.config.options import PRIVATE_OPTIONS
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.metadata_copy.disk_copy import SETTINGS

log = logging.getLogger(__name__)

MAX_BYTES = 1024 * 1024


def settings_of(config: Config) -> dict[str, str]:
    """Return the options that are no secrets and do not have a default that is the same on every machine."""
    return {
        name: option.kind.show(value) for name, option in ALL_OPTIONS.items()
        for value in [config.value(option)] if not option.is_secret
        and not (isinstance(option.default, str) and value == option.kind.parse(option.default))
    }


def save_settings(config: Config) -> None:
    """Write the file if the node has disks and its options have changed. A failure is logged."""
    settings = {name: text for name, text in settings_of(config).items() if name not in PRIVATE_OPTIONS}
    if config.storage.disks and settings != load_settings(config.node.data_dir):
        try:
            write_atomically(config.node.data_dir / SETTINGS, add_checksum(json.dumps({"settings": settings}).encode()))
        except errors.P2pfsError as error:
            log.warning("%s", error)


def load_settings(data_dir: Path) -> dict[str, str]:
    """Return the saved options; none if the file is absent or damaged."""
    with contextlib.suppress(OSError), (data_dir / SETTINGS).open("rb") as file:
        return parse_settings(file.read(MAX_BYTES))
    return {}


def parse_settings(data: bytes) -> dict[str, str]:
    """Return the options in the content of the file; none if it is damaged."""
    with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError, RecursionError):
        if has_valid_checksum(data):
            return {name: text for name, text in json.loads(data)["settings"].items() if isinstance(text, str)}
    return {}
