"""Writes command output: results go to standard output, and everything else to standard error."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from p2pfs import errors
from p2pfs.cli.progress_bar import Bar
from p2pfs.cli.stalls import Stall, once_each
from p2pfs.terminal import message, printable

if TYPE_CHECKING:
    from p2pfs.client.answers import Progress

Report = TypeVar("Report")


class ProgressStep(NamedTuple):
    """The progress of a node's work, as shown by a progress bar."""

    label: str
    done: int
    total: int | None
    unit: str = "B"
    """`B` for bytes; empty for a plain count."""
    waiting: str = ""
    """A sentence about what the work waits for, if the node tells."""


class Output:
    """Routes and formats the results, remarks, progress and errors of one command."""

    def __init__(self, is_json: bool, is_quiet: bool) -> None:
        self.is_json = is_json
        self._is_terminal = sys.stdout is not None and sys.stdout.isatty()
        self.stall_causes: Callable[[], list[str]] = list
        """Asks the node what holds up its work."""
        self._is_quiet = is_quiet
        self._is_interactive = sys.stderr.isatty() and not is_quiet
        for stream in (sys.stdout, sys.stderr):
            # File names are always written as UTF-8, and undecodable bytes pass through unchanged.
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="surrogateescape")

    def result(self, row: dict[str, Any], text: str) -> None:
        """Print one result as JSON or text, and flush it."""
        line = json.dumps(row) if self.is_json else self.sanitize(text)
        print(line, flush=True)

    def rows(self, rows: Iterable[tuple[dict[str, Any], str]]) -> None:
        """Print results, buffered and one per line even if a name has newlines. --json gives the exact name."""
        for row, text in rows:
            print(json.dumps(row) if self.is_json else one_line(self.sanitize(text)))

    def table(self, titles: Sequence[str], rows: Iterable[tuple[dict[str, Any], Sequence[str]]]) -> None:
        """Print results in aligned columns, or as JSON lines with --json."""
        rows = list(rows)
        if self.is_json:
            return self.rows((row, "") for row, _ in rows)
        cells = [tuple(titles), *(tuple(texts) for _, texts in rows)]
        widths = [max(len(line[column]) for line in cells) for column in range(len(titles))]
        for line in cells:
            texts = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
            print(one_line(self.sanitize("  ".join(texts).rstrip())))
        return None

    def sanitize(self, text: str) -> str:
        """Neutralize control characters if standard output is a terminal. A pipe gets the text unchanged."""
        return printable(text) if self._is_terminal else text

    def remark(self, text: str) -> None:
        """Print a hint if standard error is a terminal and --quiet is not set."""
        if self._is_interactive:
            print_stderr(printable(text))

    def finding(self, text: str) -> None:
        """Print a problem found by a check. It is never suppressed, because it explains the exit code."""
        print_stderr(f"p2pfs-cli: {printable(text)}")

    def error(self, error: errors.P2pfsError, cause: BaseException | None = None) -> None:
        """Print an error as text, and with --json also as JSON. `cause` is the original exception if not ours."""
        print_stderr(f"p2pfs-cli: error: {message(without_secrets(str(error)))}")
        for note in notes(cause or error):
            print_stderr(f"p2pfs-cli: {printable(note)}")
        if self.is_json:
            print_stderr(json.dumps({"error": error.token, "message": without_secrets(str(error))}))

    @contextlib.contextmanager
    def progress(self, label: str) -> Iterator[Callable[[Progress], None] | None]:
        """Yield a callback that draws a bar with rate and time left, or None if progress is not shown."""
        bar = Bar(label) if self._is_interactive else None
        try:
            yield None if bar is None else bar.show
        finally:
            if bar is not None:
                bar.close()

    @contextlib.contextmanager
    def steps(self, to_step: Callable[[Report], ProgressStep]) -> Iterator[Callable[[Report], None] | None]:
        """Yield a callback that draws one bar for each label in turn, or None with --quiet.

        If the progress stands still, it says what the work waits for, also without a terminal.
        """
        if self._is_quiet:
            yield None
            return
        bar: Bar | None = None
        stall, say = Stall(), once_each(self.finding)

        def show(report: Report) -> None:
            nonlocal bar
            step = to_step(report)
            if stall.has_lasted(step[:2]):
                say([step.waiting] if step.waiting else self.stall_causes())
            if not self._is_interactive:
                return
            say(filter(None, [step.waiting]))
            if bar is None or bar.label != step.label:
                if bar is not None:
                    bar.close()
                bar = Bar(step.label, step.unit)
            bar.draw(step.done, step.total)

        try:
            yield show
        finally:
            if bar is not None:
                bar.close()

    def countdown(
        self, label: str, prefix: str, read: Callable[[Any], tuple[int, str]]
    ) -> contextlib.AbstractContextManager[Callable[[Any], None] | None]:
        """Like `steps`, for reports from which `read` takes the bytes that are left and what the work waits for.

        Each new reason for waiting is printed after `prefix`.
        """
        peak_bytes = 0

        def to_step(report: Any) -> ProgressStep:
            nonlocal peak_bytes
            left_bytes, reason = read(report)
            peak_bytes = max(peak_bytes, left_bytes)
            return ProgressStep(label, peak_bytes - left_bytes, peak_bytes, waiting=reason and f"{prefix} {reason}")

        return self.steps(to_step)


def notes(error: BaseException | None) -> Iterator[str]:
    """Yield the notes attached to an exception and to its chain of causes."""
    while error is not None:
        yield from getattr(error, "__notes__", ())
        error = error.__cause__ or error.__context__


def without_secrets(text: str) -> str:
    """Cut the share links in a text after their ids."""
    if "/share/" not in text:
        return text
    from p2pfs.core.auth.share_links import redacted

    return redacted(text)


def print_stderr(text: str) -> None:
    """Print a line on standard error. A write error is ignored, so it cannot affect the results or exit code."""
    if "JOURNAL_STREAM" in os.environ:
        from p2pfs.logs import mark_as_error

        text = mark_as_error(text)  # remarks are not printed to the journal, so this is a failure
    try:
        print(text, file=sys.stderr, flush=True)
    except OSError:
        # Keep buffered output from failing again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


def one_line(text: str) -> str:
    """Replace line breaks, so that a name containing one cannot pass for two results."""
    return text.replace("\n", "?").replace("\r", "?")


def open_stderr() -> None:
    """If standard error is closed (`2>&-`), discard messages. They would otherwise go to standard output."""
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - for as long as the process lives


def require_stdout() -> None:
    """Raise UsageError if standard output is closed (`>&-`), because results such as a CID would be lost."""
    if sys.stdout is None:
        raise errors.UsageError("standard output is closed; give it a file, a pipe or /dev/null")


def silence_stdout() -> None:
    """Redirect standard output to /dev/null after a failure, so that buffered data does not fail again at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def mentions(error: Exception, name: str) -> bool:
    """Whether the message has this name as a whole word, so that it needs no prefix."""
    return re.search(rf"(?<!\w){re.escape(name)}(?!\w)", str(error)) is not None
