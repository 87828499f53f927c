"""Formats log records for standard error, as text or JSON.

Text looks like `2025-01-31T12:00:00.123Z warning p2pfs.cluster.gossip: member b is dead id=ab12 before=suspect`. A
record is always one line, except that a traceback follows on indented lines. Under systemd the journal adds the time,
and each line starts with a priority prefix (sd-daemon(3)).
"""

import json
import logging
import os
import sys
import time
from collections.abc import Mapping
from typing import IO

_STANDARD_FIELDS = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6), (logging.DEBUG, 7))


def set_up(level: str, format: str, stream: IO[str] | None = None, environ: Mapping[str, str] | None = None) -> None:
    """Log records of `level` and above to standard error (or `stream`), as "text" or "json". May be called again."""
    stream = stream or sys.stderr
    handler = logging.StreamHandler(stream)
    for_journal = is_journal(stream, os.environ if environ is None else environ)
    formatter = JsonFormatter() if format == "json" else TextFormatter(is_dated=not for_journal)
    handler.setFormatter(JournalFormatter(formatter) if for_journal else formatter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)


def is_journal(stream: IO[str], environ: Mapping[str, str]) -> bool:
    """Return whether `stream` is connected to systemd's journal, whose device and inode are in JOURNAL_STREAM."""
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):  # closed, or not a real file
        return False
    return environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def _extras(record: logging.LogRecord) -> dict[str, object]:
    return {key: value for key, value in vars(record).items() if key not in _STANDARD_FIELDS}


def _time(record: logging.LogRecord) -> str:
    # Truncate the milliseconds, because rounding could print .1000.
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.created % 1 * 1000):03d}Z"


def _one_line(text: str) -> str:
    """Escape characters that could end a line, forge one or control a terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def _quoted(value: object) -> str:
    text = _one_line(str(value))
    return json.dumps(text, ensure_ascii=False) if not text or set(text) & set(' "=') else text


class TextFormatter(logging.Formatter):
    """Formats each record as one human-readable line."""

    def __init__(self, is_dated: bool = True) -> None:
        """If `is_dated` is false, omit both time and level, because the journal records them."""
        super().__init__()
        self._is_dated = is_dated

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, followed by an indented traceback if there is one."""
        head = f"{_time(record)} {record.levelname.lower()} " if self._is_dated else ""
        parts = [f"{head}{record.name}: {_one_line(record.getMessage())}"]
        parts += [f"{key}={_quoted(value)}" for key, value in _extras(record).items()]
        lines = [" ".join(parts)]
        if record.exc_info:
            lines += map(_one_line, self.formatException(record.exc_info).splitlines())
        return "\n    ".join(lines)


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON with time, level, logger, message, exception and extra fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the JSON object. An extra field whose name is already taken gets a trailing `_`."""
        fields: dict[str, object] = {
            "time": _time(record), "level": record.levelname.lower(), "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        for key, value in _extras(record).items():
            fields[key + "_" if key in fields else key] = value
        return json.dumps(fields, default=str)


class JournalFormatter(logging.Formatter):
    """Prefixes each line from another formatter with the priority, since the journal stores lines separately."""

    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        """Return all lines of the record, each with its prefix."""
        return _with_priority(self._formatter.format(record), record.levelno)


def _with_priority(text: str, level: int) -> str:
    priority = next((number for min_level, number in _PRIORITIES if level >= min_level), 7)
    return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))


def mark_as_error(text: str) -> str:
    """Add the error priority to a command's message if standard error goes to the journal, as under a timer."""
    return _with_priority(text, logging.ERROR) if is_journal(sys.stderr, os.environ) else text
