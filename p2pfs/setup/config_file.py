"""Changes one option in a configuration file, and leaves its comments, other options and owner as they are."""

import contextlib
import fcntl
import os
import re
import stat
import tempfile
from collections.abc import Iterator, Sequence
from typing import BinaryIO

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.config import ALL_OPTIONS
from p2pfs.config.loading import MAX_FILE_BYTES, parse_text
from p2pfs.disks.datadir import sync_folder


def with_option(text: str, name: str, items: Sequence[str], path: str) -> str:
    """Return the text of the file at `path` with a new value, which is one item or a list.

    Raises UsageError if it would then be read otherwise.
    """
    before, lines, option = parse_text(text, path), text.split("\n"), ALL_OPTIONS[name]
    if not before:  # root edits what the node names, so it must be a node's file beyond doubt
        raise errors.ConfigError("it has no settings")
    content = [number for number, line in enumerate(lines) if line.strip()[:1] not in ("", "#", ";")]
    headers = (it for it in content if re.match(rf"\s*\[\s*{option.section}\s*\]", lines[it]))
    if setting := before.pop(name, None):
        first = content.index(int(setting.location.rpartition(" ")[2]) - 1)
        _replace_value(lines, content[first : first + setting.text.count("\n") + 1], option.key, items)
    elif (header := next(headers, None)) is not None:
        following = next((lines[it] for it in content if it > header), "")
        lines.insert(header + 1, _setting(following, option.key, items))
    else:
        lines += [f"[{option.section}]", _setting("", option.key, items), ""]
    after = parse_text(text := "\n".join(lines), path)
    value = ini.read_value(after.pop(name).text, option.kind.parse)
    is_right = set(map(str, value if isinstance(value, tuple) else [value])) == set(items)
    if not is_right or _texts(after) != _texts(before):
        raise errors.ConfigError("the new value would be misread")
    return text


def _replace_value(lines: list[str], numbers: list[int], key: str, items: Sequence[str]) -> None:
    """An item that has a line of its own keeps it, since the comment above may be about it."""
    kept = {number: item for number in numbers[1:] if (item := lines[number].strip().rstrip(",")) in items}
    lines[numbers[0]] = _setting(lines[numbers[0]], key, [it for it in items if it not in kept.values()])
    for number in reversed(numbers[1:]):
        if number not in kept:
            del lines[number]


def _setting(indented_like: str, key: str, items: Sequence[str]) -> str:
    return f"{indented_like.removesuffix(indented_like.lstrip())}{key} = {', '.join(items)}".rstrip()


def _texts(settings: dict[str, ini.Setting]) -> dict[str, str]:
    return {name: it.text for name, it in settings.items()}


@contextlib.contextmanager
def locked(path: str) -> Iterator[BinaryIO]:
    """Open the file, once no other command is changing it. Raises OSError."""
    while True:
        with open(os.path.realpath(path), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):  # or else the other one has replaced it
                yield file
                return


def write_option(file: BinaryIO, option: str, items: Sequence[str]) -> None:
    """Replace a `locked` file durably, by one with this value. Raises OSError, UsageError."""
    info, (folder, name) = os.fstat(file.fileno()), os.path.split(file.name)
    if not stat.S_ISREG(info.st_mode) or info.st_size > MAX_FILE_BYTES:
        raise errors.ConfigError("it is no ordinary file")
    text = with_option(ini.decode(file.read(), "configuration file", file.name), option, items, file.name)
    fd, temp = tempfile.mkstemp(prefix=f".{name}.", dir=folder)
    try:
        with open(fd, "wb") as new:
            new.write(text.encode())
            new.flush()
            os.fchown(fd, info.st_uid, info.st_gid)
            os.fchmod(fd, stat.S_IMODE(info.st_mode))
            for attribute in os.listxattr(file.fileno()):  # an ACL may be what lets the node read it
                os.setxattr(fd, attribute, os.getxattr(file.fileno(), attribute))
            os.fsync(fd)
        os.rename(temp, file.name)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temp)
        raise
    sync_folder(folder)
