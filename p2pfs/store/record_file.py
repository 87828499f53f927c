"""Persists the history of the cluster's space in `capacity.jsonl`: one sample per line, each with a checksum."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable
from pathlib import Path

from p2pfs import errors
from p2pfs.core.protocol import wire
from p2pfs.core.status.capacity_trend import SpaceSample
from p2pfs.store.datadir import is_data_dir, write_atomically
from p2pfs.store.json_checksum import add_checksum, has_valid_checksum

log = logging.getLogger(__name__)

FILE = "capacity.jsonl"
MAX_BYTES = 128 * 1024


def parse_samples(data: bytes) -> list[SpaceSample]:
    """Decode the intact lines of the file."""
    samples = []
    for line in filter(has_valid_checksum, data.splitlines()):
        with contextlib.suppress(errors.ProtocolError):  # a later version's line
            samples.append(wire.decode_body(SpaceSample, line))
    return samples


def load_samples(data_dir: Path) -> list[SpaceSample]:
    """Return the samples that can be read. Only a chart depends on them, so no fault is an error."""
    try:
        with (data_dir / FILE).open("rb") as file:
            return parse_samples(file.read(MAX_BYTES))
    except FileNotFoundError:
        return []
    except OSError as error:
        log.warning("cannot read %s: %s; the capacity trend starts anew", data_dir / FILE, error.strerror)
        return []


def save_samples(data_dir: Path, samples: Iterable[SpaceSample]) -> None:
    """Replace the file, unless the directory is an empty mount point. Raises NoSpace, Busy, Refused."""
    if is_data_dir(data_dir):
        lines = (add_checksum(wire.dump_json(it._asdict())) + b"\n" for it in samples)
        write_atomically(data_dir / FILE, b"".join(lines))
