"""Keeps a node's master keys in a private file, and in a second copy beside it.

A write first reads both copies, so it drops no key that it was not told to erase. A file that cannot be read is never
replaced, and a damaged one is first kept under another name.
"""

import contextlib
import fcntl
import glob
import hashlib
import logging
import os
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.buckets.master_keys import key_text
from p2pfs.buckets.master_keys.key_text import Key
from p2pfs.disks import device_reads
from p2pfs.disks.datadir import TEMP_SUFFIX, disk_error, disk_errors, file_system_type, sync_folder, write_atomically

log = logging.getLogger(__name__)

FILE = "master-keys"
"""The name of the file in the data directory, unless `[s3] master_key_file` names another."""
DAMAGED = ".damaged-"


def load(path: Path) -> dict[str, Key]:
    """Return the keys in either copy by fingerprint. A copy that cannot be read is skipped; `save` reports it."""
    keys: dict[str, Key] = {}
    for copy in _copies(path):
        with contextlib.suppress(errors.P2pfsError):
            keys |= {key.fingerprint: key for key in key_text.parse(_read(copy) or b"").keys}
    return keys


def save(path: Path, added: Iterable[Key], erased: Collection[str] = ()) -> dict[str, Key]:
    """Make both copies hold what either has, plus `added` and without the fingerprints `erased`. Return those keys.

    Nothing is written if that is so already. Raises NoSpace, Busy, Refused.
    """
    with _locked(path.parent):
        contents = {copy: _read(copy) for copy in _copies(path)}
        parsed = {data: key_text.parse(data) for data in set(contents.values()) if data is not None}
        own, spare = contents.values()
        if own and spare is None and key_text.HEADER not in own and not parsed[own].keys:
            raise _foreign(path)
        found = (key for it in parsed.values() for key in it.keys)
        keys = {key.fingerprint: key for key in (*found, *added) if key.fingerprint not in erased}
        text = key_text.encode(sorted(keys.values(), key=lambda key: (key.name, key.version, key.material)))
        for copy, data in contents.items():
            if data and not parsed[data].is_intact:
                aside = f"{copy}{DAMAGED}{hashlib.sha256(data).hexdigest()[:8]}"
                write_atomically(aside, data)
                log.error("%s is damaged and is kept as %s; missing keys are fetched from other members", copy, aside)
            if (data != text or not _is_private(copy)) and (keys or data is not None):
                write_atomically(copy, text)
        return keys


def evict(path: Path) -> None:
    """Make the next `save` read both copies from the device. That reports what fails."""
    for copy in filter(os.path.isfile, _copies(path)):
        with contextlib.suppress(OSError), open(copy, "rb") as file:
            device_reads.evict(file.fileno())


def move(old: Path, new: Path) -> None:
    """Add the keys of `old` to `new`, then leave none of them at `old`. Raises like `save`."""
    if not any(map(os.path.exists, _copies(old))) or os.path.realpath(old) == os.path.realpath(new):
        return
    with contextlib.suppress(OSError):
        if os.path.samefile(old, new):  # one folder is mounted in two places
            return
    save(new, save(old, ()).values())
    real = _copies(old)[0]
    with disk_errors(f"cannot delete {old}"):
        for damaged in real.parent.glob(f"{glob.escape(real.name)}*{DAMAGED}*"):  # they hold keys too
            write_atomically(f"{_copies(new)[0]}{damaged.name.removeprefix(real.name)}", damaged.read_bytes())
            damaged.unlink()
        for copy in _copies(old):
            Path(f"{copy}{TEMP_SUFFIX}").unlink(missing_ok=True)
            copy.unlink(missing_ok=True)
        sync_folder(str(old.parent))
    log.warning("moved the master keys from %s to %s; the old disk may keep traces, so rotate them", old, new)


def placement(path: Path, folders: Iterable[Path]) -> tuple[str, list[str]]:
    """Return the type of the key file's file system, and those of `folders` that are on it too."""
    def device(folder: Path) -> int | None:
        with contextlib.suppress(OSError):
            return folder.stat().st_dev
        return None

    parent = _copies(path)[0].parent
    own = device(parent)
    return file_system_type(str(parent)) or "", [str(it) for it in folders if own is not None and device(it) == own]


def _copies(path: Path) -> tuple[Path, Path]:
    real = Path(os.path.realpath(path))  # the copy belongs on the disk that a symbolic link points to
    return real, real.with_name(f"{real.name}.copy")


def _read(path: Path) -> bytes | None:
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            data = file.read(key_text.MAX_BYTES + 1) if path.is_file() else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise disk_error(f"cannot read {path}", error) from error
    if data is None or len(data) > key_text.MAX_BYTES:
        raise _foreign(path)
    return data


def _foreign(path: Path) -> errors.Refused:
    return errors.Refused(f"{path} is not a file of master keys; move it away, and the node writes its own")


def _is_private(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return not path.stat().st_mode & 0o077
    return False


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Exclude other nodes that were given the same file. The folder is not created: its disk may not be mounted."""
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise errors.Refused(f"cannot open {folder}: {error.strerror}; create or mount it") from None
    try:
        with contextlib.suppress(OSError):  # some network file systems cannot lock a folder
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)
