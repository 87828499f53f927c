"""Holds the state of one CLI invocation, and the formatting helpers that commands share."""

import contextlib
import functools
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors, units
from p2pfs.cli.output import Output, mentions, silence_stdout, without_secrets
from p2pfs.formats.crypt import without_key
lazy from p2pfs.client.client import Client
lazy from p2pfs.client.encryption_secrets import ask_passphrase
lazy from p2pfs.formats.json_records import encode

MAX_REF_CHARS = 256 * 1024
ABOUT_ONE_NODE = "disk", "doctor", "top"
"""These commands combine a node's status with requests about that node, so all of theirs stay there."""
ALARM_DELAY_S = 0.2
"""The alarm fires this long after the deadline, so that operations with their own timeout end cleanly first."""
ALARM_REPEAT_S = 2.0
"""The alarm repeats at this interval, in case the cleanup after the first one blocks too."""


class Invocation:
    """One CLI invocation: its options, its output, and a client bound to its deadline."""

    def __init__(self, options: dict[str, Any], output: Output) -> None:
        self.options = options
        self.output = output
        self.timeout_s = None if options.get("mount") else self.duration("--timeout")
        """The limit of the whole command. A mount applies `--timeout` to each request instead."""
        self._start_s = time.monotonic()
        self._client: Client | None = None

    def _parse_option[T](self, option: str, parse: Callable[[str], T]) -> T | None:
        text = self.options[option]
        try:
            return None if text is None else parse(text)
        except errors.UsageError as error:
            raise errors.UsageError(f"{option}: {error}") from None

    @property
    def client(self) -> Client:
        """The client, with its timeout set to the time remaining until the command's deadline."""
        if self._client is None:
            self._client = Client(
                self.options["--node"], tls_dir=self.options["--tls-dir"], key_file=self.options["--key-file"],
                passphrase=self._passphrase, cluster=self.options["--cluster"],
                failover=not any(map(self.options.get, ABOUT_ONE_NODE)), offline=bool(self.options["--offline"]),
            )
        if self.timeout_s is not None:
            self._client.timeout_s = max(0.001, self._start_s + self.timeout_s - time.monotonic())
        return self._client

    @contextlib.contextmanager
    def deadline(self) -> Iterator[None]:
        """Report an expired deadline with the `--timeout` value, since operations know only the time remaining."""
        try:
            if self._is_expired():
                raise errors.DeadlinePassed("the deadline has passed")
            yield
        except errors.DeadlinePassed:
            if not self._is_expired():
                raise
            raise errors.DeadlinePassed(f"not done within {self.timeout_s:g} s; increase --timeout") from None

    def _is_expired(self) -> bool:
        return self.timeout_s is not None and time.monotonic() >= self._start_s + self.timeout_s

    @contextlib.contextmanager
    def alarm(self) -> Iterator[None]:
        """Enforce the deadline on waits that do not involve the node: a stalled pipe, a prompt or a disk."""
        if self.timeout_s is None:
            yield
            return
        signal.signal(signal.SIGALRM, _on_alarm)
        signal.setitimer(signal.ITIMER_REAL, self.timeout_s + ALARM_DELAY_S, ALARM_REPEAT_S)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    @functools.cached_property
    def ref(self) -> str:
        """The REF argument, read from standard input if it is `-`."""
        return self.refs[0]

    @functools.cached_property
    def refs(self) -> list[str]:
        """Return the REF arguments, as `read_ref` completes them."""
        given = self.options["REF"]
        return [self.read_ref(ref) for ref in (given if isinstance(given, list) else [given])]

    def read_ref(self, ref: str) -> str:
        """Replace `-` by a line of standard input, and give `NAME@DATE` the time zone in which `ls` shows dates."""
        if ref == "-" and sys.stdin is not None:
            ref = sys.stdin.readline(MAX_REF_CHARS).strip()
        return self.client.with_time_zone(ref) if "@" in ref else ref

    @property
    def redacted_ref(self) -> str:
        """The REF without its encryption key or a share link's secret, safe to show in messages."""
        return without_secrets(without_key(self.ref))

    @property
    def encrypt(self) -> bool | str | None:
        """The `encrypt` argument for `Client.store`. None defers to client.ini."""
        key_file, passphrase_file = self.options["--key-file"], self.options["--passphrase-file"]
        if self.options["--plain"]:
            return False
        if self.options["--passphrase"] or passphrase_file is not None:
            if key_file is not None or self.options["--convergent"]:
                raise errors.UsageError("give either a passphrase or a key file, not both")
            return "passphrase"
        if self.options["--convergent"]:
            return "convergent"
        if key_file is not None:
            return "key-file"
        return True if self.options["--encrypt"] else None

    def _passphrase(self) -> str | bytes:
        options = self.options
        is_new = options["store"] or options["recovery-kit"] or (options["kms"] and options["export"])
        return ask_passphrase(options["--passphrase-file"], is_new)

    def count(self, option: str) -> int | None:
        """Parse an option as a positive integer."""
        def parse(text: str) -> int:
            if not text.isdecimal() or int(text) < 1:
                raise errors.UsageError(f"{text[:40]!r} is not a positive integer")
            return int(text)

        return self._parse_option(option, parse)

    def size(self, option: str) -> int | None:
        """Parse an option as a number of bytes, with or without a unit."""
        return self._parse_option(option, units.parse_size)

    def duration(self, option: str) -> float | None:
        """Parse an option as a duration, and return it in seconds."""
        return self._parse_option(option, units.parse_duration)

    def age(self, option: str) -> float | None:
        """Like `duration`, for a time after which data is deleted. Its unit must be unmistakable."""
        return self._parse_option(option, units.parse_age)

    def for_each(self, items: list[str], action: Callable[[str], None], show: Callable[[str], str] = str) -> int:
        """Call `action` for every item, continuing after errors, and return the highest exit code.

        If there are several items, each error names its item in the form that `show` returns.
        """
        exit_code = 0
        for item in items:
            try:
                with self.deadline():
                    action(item)
            except errors.P2pfsError as error:
                is_named = len(items) == 1 or mentions(error, show(item))
                self.output.error(error if is_named else type(error)(f"{show(item)}: {error}"))
                exit_code = max(exit_code, error.exit_code)
        return exit_code

    def close(self) -> None:
        """Close the client, if one was created."""
        if self._client is not None:
            self._client.close()


def _on_alarm(signum: int, frame: object) -> None:
    # Standard output may be what is blocked, so do not wait for it again at exit.
    silence_stdout()
    raise errors.DeadlinePassed("the command's deadline has passed")


def jsonable(value: Any) -> Any:
    """Convert a typed response to JSON-compatible values."""
    return encode(value)


def number(count: int | None) -> str:
    """Format a plain number for columns that scripts read, or `-` for None."""
    return "-" if count is None else str(count)


def size(count: int | None) -> str:
    """Format a byte count in human-readable units, or `-` for None."""
    return "-" if count is None else units.format_size(count)


def exact_bytes(count: int | None) -> str:
    """Format an exact byte count, followed from 1 KiB on by its human-readable form."""
    if count is None:
        return "-"
    return str(count) if count < 1024 else f"{count} ({size(count)})"


def format_blocks(blocks: int, size_bytes: int) -> str:
    """Format a number of blocks and their size: `12 blocks (12.0 MiB)`."""
    return plural(blocks, "block") + (f" ({size(size_bytes)})" if blocks else "")


def plural(count: int, noun: str) -> str:
    """Format a count with its noun: `1 pin`, `2 pins`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_seconds(seconds: float) -> str:
    """Format a duration in human-readable units."""
    return units.format_duration(max(0.0, seconds))


def local_minute(seconds: float | None) -> str:
    """Format a Unix time as local time to the minute, or `-` for None."""
    return "-" if seconds is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def utc_minute(seconds: float) -> str:
    """Format a Unix time to the minute, for people."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


def utc_date(seconds: float | None) -> str:
    """Format a Unix time as ISO 8601 UTC, for scripts, or `-` for None."""
    return "-" if seconds is None else units.format_time(seconds)
