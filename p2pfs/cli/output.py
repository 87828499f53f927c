"""Writes command output: results go to standard output, and everything else, such as progress, to standard error."""

import contextlib
import functools
import io
import json
import os
import re
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

lazy from tqdm import tqdm
lazy from tqdm.utils import disp_len

from p2pfs import errors
from p2pfs.base.terminal import message, printable
lazy from p2pfs.base.logs import mark_as_error
lazy from p2pfs.protocol.verbs import Progress
lazy from p2pfs.shares.share_links import redacted

PROGRESS_AFTER_S = 0.5
"""Operations that finish sooner show no progress bar."""
REDRAW_INTERVAL_S = 0.1
DEFAULT_COLUMNS = 80
"""Width assumed when the terminal reports none, as a serial console does."""
MIN_BAR = 10
MIN_NAME = 16
"""Minimum width for a long name. If it does not fit, a shorter format is used."""
FORMATS = (
    "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {n_fmt}/{total_fmt} [{remaining}, {rate_fmt}]",
    "{percentage:3.0f}% {remaining} {rate_fmt}",
)
NO_TOTAL_FORMATS = ("{n_fmt} [{elapsed}, {rate_fmt}]", "{n_fmt} {rate_fmt}")
"""Formats for an unknown total."""

STALL_S = 10.0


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

    def result(self, row: Mapping[str, object], text: str) -> None:
        """Print one result as JSON or text, and flush it."""
        line = json.dumps(row) if self.is_json else self.sanitize(text)
        print(line, flush=True)

    def rows(self, rows: Iterable[tuple[Mapping[str, object], str]]) -> None:
        """Print results, buffered and one per line even if a name has newlines. --json gives the exact name."""
        for row, text in rows:
            print(json.dumps(row) if self.is_json else one_line(self.sanitize(text)))

    def table(self, titles: Sequence[str], rows: Iterable[tuple[Mapping[str, object], Sequence[str]]]) -> None:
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
        """Print a problem that was found. It is never suppressed: it may explain the exit code."""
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
        with self.phases(label) as (show,):
            yield show

    @contextlib.contextmanager
    def phases(self, *labels: str) -> Iterator[list[Callable[[Progress], None] | None]]:
        """Like `progress`, with a callback for each label. One bar shows the phase that has reported last."""
        bar = Bar(labels[0])

        def show(label: str, progress: Progress) -> None:
            nonlocal bar
            if bar.label != label:
                bar.close()
                bar = Bar(label)
            bar.show(progress)

        try:
            yield [functools.partial(show, label) if self._is_interactive else None for label in labels]
        finally:
            bar.close()

    @contextlib.contextmanager
    def steps[Report](self, to_step: Callable[[Report], ProgressStep]) -> Iterator[Callable[[Report], None] | None]:
        """Yield a callback that draws one bar for each label in turn, or None with --quiet.

        If the progress stands still, it says what the work waits for, also without a terminal.
        """
        if self._is_quiet:
            yield None
            return
        bar: Bar | None = None
        stall, said = Stall(), set[str]()

        def say(texts: Iterable[str]) -> None:
            for text in texts:
                if text not in said:
                    said.add(text)
                    self.finding(text)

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


class Bar:
    """A progress bar that appears only once the work is slow. Rate and time left always show; the name gives way."""

    def __init__(self, label: str, unit: str = "B") -> None:
        self.label = label
        self._unit = unit
        self._start_s = self._drawn_s = time.monotonic()
        self._bar: Any = None

    def show(self, progress: Progress) -> None:
        """Draw the progress of a transfer."""
        self.draw(progress.bytes, progress.size)

    def draw(self, done: int, total: int | None) -> None:
        """Draw the progress, or only the amount if there is no total. Terminal errors never abort the transfer."""
        with contextlib.suppress(OSError):
            self._draw(done, total)

    def _draw(self, done: int, total: int | None) -> None:
        now_s = time.monotonic()
        if now_s - self._start_s < PROGRESS_AFTER_S or (
            self._bar is not None and now_s - self._drawn_s < REDRAW_INTERVAL_S
        ):
            return
        self._drawn_s = now_s
        if self._bar is None:
            tqdm.monitor_interval = 0
            self._bar = tqdm(
                total=total, unit=self._unit, unit_scale=bool(self._unit), unit_divisor=1024, leave=False,
                ncols=columns() - 1, nrows=20, mininterval=0, miniters=0, delay=1e-9, file=sys.stderr,
            )
            # The work started before the bar appeared, so compute the first rate from the real start.
            self._bar.start_t = self._bar.last_print_t = time.time() - (now_s - self._start_s)
        self._bar.total = total
        self._fit(columns())
        self._bar.update(done - self._bar.n)

    def _fit(self, width: int) -> None:
        """Choose the format and the length of the name for a line of `width` columns."""
        if self._bar.ncols != width - 1:
            # tqdm would pad over its previous output, which wraps if the terminal has become narrower.
            self._bar.fp.write("\r\033[K")
            self._bar.sp = self._bar.status_printer(self._bar.fp)
        self._bar.ncols = width - 1  # some terminals wrap after a full line
        fields = {**self._bar.format_dict, "ncols": None, "prefix": ""}
        label = printable(self.label)
        for template in FORMATS if self._bar.total else NO_TOTAL_FORMATS:
            # Leave slack, because the other fields may grow by a digit or an hour before the next redraw.
            fields["bar_format"] = template.replace("{bar}", " " * MIN_BAR)
            name_width = width - len(self._bar.format_meter(**fields)) - 5
            if name_width >= min(len(label), MIN_NAME):
                break
        name = shortened(label, name_width)
        self._bar.desc = f"{name}: " if name else ""
        self._bar.bar_format = "{desc}" + template

    def close(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            with contextlib.suppress(OSError):
                self._bar.close()


def columns() -> int:
    """Return the current width of the terminal."""
    return os.get_terminal_size(sys.stderr.fileno())[0] or DEFAULT_COLUMNS


def shortened(text: str, width: int) -> str:
    """Shorten text to `width` columns by keeping its end, the most informative part of a path."""
    if disp_len(text) <= width:
        return text
    while text and disp_len(text) > width - 1:
        text = text[1:]
    return f"…{text}" if text else ""


class Stall:
    """Notices that the progress of a command stands still."""

    def __init__(self) -> None:
        self._state: object = object()
        self._since = 0.0

    def has_lasted(self, state: object) -> bool:
        """Return True once for every STALL_S in which each call had this state."""
        now = time.monotonic()
        has_lasted = state == self._state and now >= self._since + STALL_S
        if has_lasted or state != self._state:
            self._state, self._since = state, now
        return has_lasted


def notes(error: BaseException | None) -> Iterator[str]:
    """Yield the notes attached to an exception and to its chain of causes."""
    while error is not None:
        # Python adds its own if a timeout or Ctrl-C happens to interrupt an import.
        yield from (it for it in getattr(error, "__notes__", ()) if not it.startswith("lazy import of "))
        error = error.__cause__ or error.__context__


def without_secrets(text: str) -> str:
    """Cut the share links in a text after their ids."""
    if "/share/" not in text:
        return text
    return redacted(text)


def print_stderr(text: str) -> None:
    """Print a line on standard error. A write error is ignored, so it cannot affect the results or exit code."""
    if "JOURNAL_STREAM" in os.environ:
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


def is_stdout_discarded() -> bool:
    """Return whether standard output is /dev/null."""
    try:
        info = os.fstat(sys.stdout.fileno())
    except OSError:  # a program has replaced it with an object of its own
        return False
    return stat.S_ISCHR(info.st_mode) and info.st_rdev == os.stat(os.devnull).st_rdev


def silence_stdout() -> None:
    """Redirect standard output to /dev/null after a failure, so that buffered data does not fail again at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def mentions(error: Exception, name: str) -> bool:
    """Whether the message has this name as a whole word, so that it needs no prefix."""
    return re.search(rf"(?<!\w){re.escape(name)}(?!\w)", str(error)) is not None
