"""Parses and formats sizes and durations for the configuration, the command line and tables.

`parse_*` raise UsageError with the allowed forms. `exact_*` are their inverses and round-trip. `format_*` round for
display.
"""

import re
import time

from p2pfs import errors

SIZE_ALLOWED = (
    "plain bytes, or a number with B, KiB, MiB, GiB, TiB, PiB or K, M, G, T, P (1024), or kB, MB, GB, TB, PB (1000)"
)
DURATION_ALLOWED = "a number with ms, s, m (or min), h, d or w; without a unit it is seconds"
AGE_ALLOWED = "a number with s, min, h, d or w"

_BINARY = {"PiB": 1 << 50, "TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}
_DECIMAL = {"PB": 10**15, "TB": 10**12, "GB": 10**9, "MB": 10**6, "kB": 10**3}
_SIZES = {"": 1, "b": 1} | {unit.lower(): factor for unit, factor in (_BINARY | _DECIMAL).items()}
# as in dd, df, kubectl
_SIZES |= {unit[:length].lower(): factor for unit, factor in _BINARY.items() for length in (1, 2)}
_DURATIONS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_INPUT_UNITS_MS = _DURATIONS_MS | {"": 1000, "w": 7 * 86_400_000, "min": 60_000, "sec": 1000}
"""Units accepted on input. Fewer are printed, because older nodes parse our output and do not know them all."""
DURATION_UNITS = tuple(filter(None, _INPUT_UNITS_MS))
# Match more digits than any valid value has, to distinguish "too large" from "not a number".
_NUMBER = re.compile(r"([0-9]{1,1000}(?:\.[0-9]{1,9})?) ?([A-Za-z]{0,3})")
_BILLION = 10**9
_MAX_SIZE = 1 << 63
_MAX_DURATION_MS = 100 * 366 * 86_400_000


def _amount(text: str, factors: dict[str, int], kind: str, allowed: str, limit: int) -> int:
    """Return the amount in billionths, which is exact."""
    match = _NUMBER.fullmatch(text.strip())
    if match is None or match[2] not in factors:
        raise errors.UsageError(f"{text[:40]!r} is not a {kind}; allowed: {allowed}")
    whole, _, decimals = match[1].partition(".")
    amount = int(whole + decimals.ljust(9, "0")) * factors[match[2]]
    if amount >= limit * _BILLION:
        raise errors.UsageError(f"{text[:40]!r} is too large for a {kind}")
    return amount


def parse_size(text: str) -> int:
    """Parse `64KiB`, `2GiB`, `1.5GB` or `4096` into bytes. Units are case-insensitive. Raises UsageError."""
    amount = _amount(text.lower(), _SIZES, "size", SIZE_ALLOWED, _MAX_SIZE)
    if amount % _BILLION:
        raise errors.UsageError(f"{text[:40]!r} is not a whole number of bytes")
    return amount // _BILLION


def parse_duration(text: str) -> float:
    """Parse `500ms`, `10s`, `10m`, `24h`, `30d` or `2.5` into seconds. Raises UsageError."""
    return _amount(text, _INPUT_UNITS_MS, "duration", DURATION_ALLOWED, _MAX_DURATION_MS) / (1000 * _BILLION)


def parse_age(text: str) -> float:
    """Like `parse_duration`, for a time after which data is deleted. Elsewhere `30` is days, and `2m` months."""
    match = _NUMBER.fullmatch(text.strip())
    if match and match[2] in ("", "m", "M") and float(match[1]):
        number = match[1]
        choices = f"{number}min, or months in days" if match[2] else f"{number}d for days, or {number}s for seconds"
        raise errors.UsageError(f"{text[:40]!r} is ambiguous, and data would be deleted by it; write {choices}")
    return _amount(text, _INPUT_UNITS_MS, "duration", AGE_ALLOWED, _MAX_DURATION_MS) / (1000 * _BILLION)


def exact_size(size_bytes: int) -> str:
    """Return the shortest text that `parse_size` reads as exactly this size: `64MiB`, `1GB`, `4097`."""
    for unit, factor in sorted((_BINARY | _DECIMAL).items(), key=lambda item: -item[1]):
        if size_bytes and size_bytes % factor == 0:
            return f"{size_bytes // factor}{unit}"
    return str(size_bytes)


def exact_duration(seconds: float) -> str:
    """Return the shortest text that `parse_duration` reads back to the microsecond: `500ms`, `10m`, `2.5s`."""
    micros = round(seconds * 1_000_000)
    for unit, factor in _DURATIONS_MS.items():
        if micros and micros % (factor * 1000) == 0:
            return f"{micros // (factor * 1000)}{unit}"
    return f"{micros / 1_000_000:.6f}".rstrip("0").rstrip(".") + "s"


def format_size(size_bytes: float) -> str:
    """Format a size with three digits: `512 B`, `1.25 GiB`, `64.0 MiB`."""
    for unit, factor in _BINARY.items():
        # 1023.7 MiB would need four digits, so it is shown as 1.00 GiB.
        if abs(size_bytes) >= 0.9995 * factor:
            amount = size_bytes / factor
            decimals = 2 if abs(amount) < 9.995 else 1 if abs(amount) < 99.95 else 0
            return f"{amount:.{decimals}f} {unit}"
    return f"{size_bytes:.0f} B"


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units: `350 ms`, `2.5 s`, `4 m 10 s`, `3 h 5 m`, `12 d`."""
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    parts: list[tuple[int, str]] = []
    for unit, factor in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, whole = divmod(whole, factor)
        if count or parts:
            parts.append((count, unit))
    return " ".join(f"{count} {unit}" for count, unit in parts[:2] if count)


def format_time(unix_s: float) -> str:
    """Format a Unix time in UTC, such as `2026-12-24T18:30:00Z`."""
    return time.strftime("%FT%TZ", time.gmtime(unix_s))
