"""Implements `ls`, which prints a table fitted to the terminal, or a stable line format for scripts."""

import contextlib
import itertools
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any
lazy import shutil

lazy from rich.cells import cell_len

from p2pfs import errors
from p2pfs.base.terminal import printable
from p2pfs.buckets.names import SCHEME, is_bucket_name, is_folder_name, split_name
from p2pfs.cli.commands.find import print_changes
from p2pfs.cli.invocation import Invocation, jsonable, number, plural, size, utc_date
lazy from p2pfs.buckets.verbs import ObjectVersion
lazy from p2pfs.client.answers import InFolder, Listed, PinRow
lazy from p2pfs.pins.verbs import Entry

type Listable = PinRow | Entry | Listed | InFolder

SAMPLE_ROWS = 100
"""Number of rows used to size the name column. With more rows, the column takes all available width."""
KINDS = {"file": "file", "directory": "dir", "symlink": "link", "folder": "dir", None: "-"}
POLICY_WIDTH = 11
ELLIPSIS = "\u2026"
SORT_KEYS: dict[str, Callable[[Any], Any]] = {
    "name": lambda row: (getattr(row, "name", "").casefold(), getattr(row, "name", "")),
    "size": lambda row: -(row.size or 0),
    "date": lambda row: -(_row_date(row) or 0),
}


def ls(call: Invocation) -> int:
    """List names, a name's versions, a directory's entries, a bucket's objects, all buckets, or removed names."""
    options = call.options
    if options["--removed"]:
        return _removed(call)
    ref = call.refs[0] if options["REF"] else None
    if ref == SCHEME and not options["--recursive"]:
        return _buckets(call)
    if options["--versions"]:
        if ref is not None and call.client.is_in_bucket(ref):
            return _object_versions(call, ref)
        if options["--recursive"]:
            raise errors.UsageError("--recursive lists one version; give its CID instead of --versions")
        if ref is None:
            raise errors.UsageError("--versions requires a name: p2pfs-cli ls --versions NAME")
        try:
            return _versions(call, ref)
        except (errors.NotFound, errors.Unavailable):
            if _is_bucket(call, ref.partition("/")[0]):
                return _object_versions(call, ref)
            if "/" in ref:
                with contextlib.suppress(errors.UnknownVerb):  # a node of 0.10.0 knows only names
                    return print_changes(call, _ordered(call, call.client.changes(ref)))
            raise
    is_interactive = sys.stdout.isatty() and not call.output.is_json
    rows = _ordered(call, _rows(call, ref, is_interactive))
    first = next(rows, None)
    rows = itertools.chain([] if first is None else [first], rows)
    if is_interactive and getattr(first, "link", None) is None:
        call.output.rows(({}, text) for text in table(rows, _columns()))
    else:
        call.output.rows((jsonable(row), f"{row_ref(row):<59}  {number(row.size):>14}  {row.name}") for row in rows)
    return 0


def _rows(call: Invocation, ref: str | None, is_interactive: bool) -> Iterator[Listable]:
    """Yield the rows for a REF. A REF that is not found may be a folder of names, or a glob pattern."""
    is_recursive = call.options["--recursive"]
    if ref == SCHEME:
        for bucket in [f"{SCHEME}{it.name}" for it in call.client.buckets()]:
            yield from _contents(call, bucket, bucket)
        return
    if ref is not None:
        try:
            yield from call.client.ls(ref, recursive=is_recursive)
            return
        except (errors.NotFound, errors.Unavailable):
            if call.client.is_folder(ref):
                yield from call.client.folder(ref, recursive=is_recursive)
                return
            if {*"*?["}.isdisjoint(ref):
                raise
    by_name = is_interactive or is_recursive
    listing: Iterable[PinRow | Listed] = call.client.names(pattern=ref) if by_name else call.client.pins(pattern=ref)
    has_match = False
    for row in listing:
        has_match = True
        yield row
        if not is_recursive or row.encrypted:  # each encrypted directory may need another key
            continue
        if (getattr(row, "type", None) or call.client.stat(row.cid).type) == "directory":
            yield from _contents(call, str(row.cid), row.name or str(row.cid))
    if ref is not None and not has_match:
        raise errors.NotFound(f"no name matches {ref!r}")


def _contents(call: Invocation, ref: str, name: str) -> Iterator[Entry]:
    """Yield everything inside a directory or bucket, with paths that begin with its name."""
    return (entry._replace(name=f"{name}/{entry.name}") for entry in call.client.ls(ref, recursive=True))


def _ordered[RowT](call: Invocation, rows: Iterator[RowT]) -> Iterator[RowT]:
    column, is_reversed = call.options["--sort"], call.options["--reverse"]
    if column is not None and column not in SORT_KEYS:
        raise errors.UsageError(f"--sort: {column[:40]!r} is not a column; choose from {', '.join(SORT_KEYS)}")
    ordered = rows if column is None else iter(sorted(rows, key=SORT_KEYS[column]))
    return reversed(list(ordered)) if is_reversed else ordered


def row_ref(row: Listable) -> str:
    """Return the REF of a row: its link if it has one, otherwise its CID."""
    return str(getattr(row, "link", None) or row.cid or "-")


# --- terminal output ---------------------------------------------------------------------------------

def table(rows: Iterator[Listable], columns: int) -> Iterator[str]:
    """Yield lines of name, size, date, type and shortened CID that fit `columns`, without waiting for all rows."""
    first = list(itertools.islice(rows, SAMPLE_ROWS))
    has_dates = any(_row_date(row) is not None for row in first)
    has_parity = any(getattr(row, "coding", None) for row in first)
    max_width = max(10, columns - (47 if has_dates else 29) - (POLICY_WIDTH + 2) * has_parity)
    width = (
        min(max_width, max((cell_width(_title(row)) for row in first), default=0))
        if len(first) < SAMPLE_ROWS
        else max_width
    )
    for row in itertools.chain(first, rows):
        when = f"{date(_row_date(row)):<16}  " if has_dates else ""
        when += f"{_policy(row):<{POLICY_WIDTH}}  " if has_parity else ""
        kind, cid = KINDS.get(getattr(row, "type", None), "-"), str(row.cid)
        short = f"{cid[:4]}{ELLIPSIS}{cid[-6:]}" if row.cid else "-"
        yield f"{fit_width(_title(row), width)}  {size(row.size):>8}  {when}{kind:<4}  {short}"


def _policy(row: Listable) -> str:
    """Return "parity 4+2" or "3 replicas", with a star while the content waits for its conversion to that."""
    coding, replicas = getattr(row, "coding", None) or "", getattr(row, "replicas", None)
    policy = "-" if replicas is None else plural(replicas, "replica")
    if coding and not coding.startswith("1+"):
        policy = f"parity {coding.partition(',')[0]}"
    return policy + "*" * coding.endswith(",pending")


def _title(row: Listable) -> str:
    older = (getattr(row, "versions", None) or 1) - 1
    title = printable(row.name).replace("\n", "?") or "(no name)"
    if older > 0:
        title += f" (+{older} older)"
    return f"{title} (encrypted)" if getattr(row, "encrypted", False) else title


def _row_date(row: Listable) -> float | None:
    """Return when a row was stored or modified, or for a removed name, until when it can be restored."""
    if getattr(row, "versions", None) and (until := getattr(row, "until", None)):
        return float(until)
    seconds: float | None = getattr(row, "created", None) or (getattr(row, "mtime", None) or [None])[0]
    return seconds


def date(seconds: float | None) -> str:
    """Format a Unix time as local time, to the minute."""
    return "-" if seconds is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def cell_width(text: str) -> int:
    """Return the text's width in terminal columns. Most CJK characters and emoji take two."""
    if text.isascii():
        return len(text)
    return cell_len(text)


def fit_width(text: str, width: int) -> str:
    """Pad or shorten text to exactly `width`. The middle is cut, because the ends of a path say the most."""
    if cell_width(text) > width:
        head, tail = text[: width // 2], text[-(width // 2):]
        while cell_width(head) + cell_width(tail) >= width:
            head, tail = (head[:-1], tail) if cell_width(head) > cell_width(tail) else (head, tail[1:])
        text = f"{head}{ELLIPSIS}{tail}"
    return text + " " * (width - cell_width(text))


def _buckets(call: Invocation) -> int:
    """List the buckets, each with its object count and the total size of all versions."""
    call.output.table(("BUCKET", "OBJECTS", "BYTES"), (
        (jsonable(bucket), (f"s3://{bucket.name}", number(bucket.objects), number(bucket.bytes)))
        for bucket in call.client.buckets()
    ))
    return 0


def _versions(call: Invocation, name: str) -> int:
    """List a name's versions, the removed ones last."""
    rows = _ordered(call, call.client.history(name))
    if call.output.is_json or not sys.stdout.isatty():
        call.output.rows((jsonable(row), _version_line(row)) for row in _noting_forks(call, rows))
        return 0
    last_until = None
    for row in _noting_forks(call, rows):
        until = None if row.until is None else date(row.until)
        if until != last_until:
            call.output.result({}, f"removed; restore brings them back until {until}:")
            last_until = until
        call.output.result({}, _version_for_people(row))
    return 0


def _version_for_people(row: Listed) -> str:
    cid = str(row.cid)
    labels = [printable(row.author or "-"), *(f"@{tag}" for tag in row.tags)]
    if row.encrypted:
        labels.append("encrypted")
    if row.is_forked:
        labels.append("FORK")
    short = f"{cid[:4]}{ELLIPSIS}{cid[-6:]}"
    return f"{row.version or '-':<16}  {date(row.created)}  {size(row.size):>8}  {short}  {'  '.join(labels)}"


def _noting_forks(call: Invocation, rows: Iterator[Listed]) -> Iterator[Listed]:
    """Pass the rows on, and then explain the forks among them."""
    forks = []
    for row in rows:
        if row.is_forked:
            forks.append(f"{row.name}@{row.version}")
        yield row
    if forks:
        more = f" and {len(forks) - 1} more" if len(forks) > 1 else ""
        call.output.finding(
            f"fork: the version after {forks[0]}{more} was stored without knowledge of it, and may lack its changes"
        )


def _is_bucket(call: Invocation, name: str) -> bool:
    """Return whether the bucket is known to exist. Buckets may be unavailable while pins are not."""
    try:
        return is_bucket_name(name) and name in [bucket.name for bucket in call.client.buckets()]
    except (errors.NotFound, errors.Unready):
        return False


def _object_versions(call: Invocation, name: str) -> int:
    """List the versions of an object, or of all with a prefix. `get` and `cat` take the REFs, S3 clients the IDs."""
    key, rows = split_name(name)[1], call.client.objects(name, versions=True)
    first = next(rows, None)
    if first is None:
        if key:
            raise errors.NotFound(f"no object, version or delete marker has a name that begins with {name!r}")
        return 0
    rows = itertools.chain([first], rows)
    if first.name == key and not is_folder_name(name):
        rows = itertools.takewhile(lambda row: row.name == key, rows)

    def line(row: ObjectVersion) -> str:
        ref = row.ref or row.cid
        state = "deleted" if row.cid is None else "current" if row.is_latest else "older"
        if is_terminal:
            amount = "-" if row.cid is None else size(row.size)
            return f"{ref or '(delete marker)'!s:<59}  {date(row.created)}  {amount:>8}  {state:<7}  {row.name}"
        return f"{ref or '-'!s:<59}  {row.size:>14}  {utc_date(row.created)}  {state:<7}  {row.version:<16}  {row.name}"

    is_terminal = sys.stdout.isatty()
    call.output.rows((jsonable(row), line(row)) for row in _ordered(call, rows))
    return 0


def _removed(call: Invocation) -> int:
    """List the removed names that match each pattern in turn."""
    unmatched: list[str] = []

    def matching_rows() -> Iterator[Listed]:
        for pattern in call.options["PATTERN"] or [None]:
            rows = call.client.removed(pattern=pattern)
            first = next(rows, None)
            if first is not None:
                yield from itertools.chain([first], rows)
            elif pattern is not None:
                unmatched.append(pattern)

    rows = _ordered(call, matching_rows())
    if call.output.is_json or not sys.stdout.isatty():
        call.output.rows(
            (jsonable(row), f"{row.cid!s:<59}  {row.size:>14}  {utc_date(row.until)}  {row.name}") for row in rows
        )
    elif (first := next(rows, None)) is not None:
        call.output.result({}, "removed; p2pfs-cli restore NAME brings each back until the time shown:")
        call.output.rows(({}, text) for text in table(itertools.chain([first], rows), _columns()))
    if unmatched:
        raise errors.NotFound(f"no removed name matches {', '.join(map(repr, unmatched))}")
    return 0


def _version_line(row: Listed) -> str:
    state = "stored" if row.until is None else "removed"
    return f"{row.cid!s:<59}  {row.size:>14}  {utc_date(row.created)}  {state}"


def _columns() -> int:
    return shutil.get_terminal_size().columns
