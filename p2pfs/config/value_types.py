"""The value types of options, and how each is parsed, printed and described."""

import ipaddress
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from p2pfs import errors, units
from p2pfs.base import ini
from p2pfs.config import list_syntax

MIN_SECRET_CHARS = 32
"""Minimum length in characters. The secret alone protects the data from the network, and can be guessed offline."""


class Secret:
    """A string that is hidden from messages, logs and `repr`."""

    def __init__(self, text: str) -> None:
        self._text = text

    def reveal(self) -> str:
        """Return the secret text. Call this at the point of use and do not store the result."""
        return self._text

    def __bool__(self) -> bool:
        return bool(self._text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other._text == self._text

    def __hash__(self) -> int:
        return hash(self._text)

    def __repr__(self) -> str:
        return "(set)" if self._text else ""


def new_secret() -> str:
    """Generate a cluster secret: 256 random bits as 64 hex digits."""
    return secrets.token_hex(32)


def spellings(secret: Secret) -> tuple[Secret, ...]:
    """Return the normalized form of a secret, followed by the literal one if it differs.

    They differ if a secret from `new_secret` was pasted with quotes, in uppercase or with a trailing period. The
    literal form stays valid because all nodes of a cluster may be using it.
    """
    match = re.fullmatch(r"\W*([0-9a-f]{64})\W*", secret.reveal(), re.ASCII | re.IGNORECASE)
    return tuple(dict.fromkeys((Secret(match[1].lower()), secret))) if match else (secret,)


@dataclass(frozen=True)
class Kind[T]:
    """An option type. `parse` raises UsageError, and `show` returns text that parses to the same value."""

    name: str
    allowed: str
    parse: Callable[[str], T]
    show: Callable[[T], str] = str
    redact: Callable[[T], str] | None = None
    """Replaces `show` in logs, for values that may contain a secret."""

    def logged(self, value: T) -> str:
        """Return the text for a log."""
        return (self.redact or self.show)(value)


def _checked(text: str, pattern: str, allowed: str) -> str:
    if re.fullmatch(pattern, text) is None:
        raise errors.UsageError(f"{text[:80]!r} is not allowed; allowed: {allowed}")
    return text


def word(allowed: str, pattern: str) -> Kind[str]:
    """Return a type for strings that match `pattern`."""
    return Kind("text", allowed, lambda text: _checked(text, pattern, allowed))


def choice(*values: str, **aliases: str) -> Kind[str]:
    """Return a type for one of `values`, ignoring case. `aliases` maps aliases to values."""
    allowed = ", ".join(values)
    canonical = {value.lower(): value for value in values} | aliases

    def parse(text: str) -> str:
        if text.lower() not in canonical:
            raise errors.UsageError(f"{text[:80]!r} is not allowed; allowed: {allowed}")
        return canonical[text.lower()]

    return Kind("choice", allowed, parse)


def _in_range[N: (int, float)](
    minimum: N, maximum: N, show: Callable[[N], str], parse: Callable[[str], N]
) -> Callable[[str], N]:
    def parse_and_check(text: str) -> N:
        if not minimum <= (value := parse(text)) <= maximum:
            raise errors.UsageError(f"{show(value)} is out of range; allowed: {show(minimum)} to {show(maximum)}")
        return value

    return parse_and_check


def integer(minimum: int, maximum: int) -> Kind[int]:
    """Return a type for integers in an inclusive range."""
    allowed = f"a whole number from {minimum} to {maximum}"
    parse = _in_range(minimum, maximum, str, lambda text: int(_checked(text, r"-?[0-9]{1,12}", allowed)))
    return Kind("whole number", allowed, parse)


def number(minimum: float, maximum: float) -> Kind[float]:
    """Return a type for decimal numbers in an inclusive range."""
    allowed, pattern = f"a number from {minimum:g} to {maximum:g}", r"-?[0-9]{1,12}(\.[0-9]{1,9})?"
    parse = _in_range(minimum, maximum, "{:g}".format, lambda text: float(_checked(text, pattern, allowed)))
    return Kind("number", allowed, parse, repr)


def duration(minimum: str, maximum: str) -> Kind[float]:
    """Return a type for durations in an inclusive range, parsed to seconds."""
    min_s, max_s = units.parse_duration(minimum), units.parse_duration(maximum)
    parse = _in_range(min_s, max_s, units.exact_duration, units.parse_duration)
    return Kind("duration", f"{minimum} to {maximum}; {units.DURATION_ALLOWED}", parse, units.exact_duration)


def retention(maximum: str) -> Kind[float]:
    """Like `duration`, for a time after which data is deleted. A bare `7` may mean days, so it needs a unit."""
    kind = duration("0s", maximum)

    def parse(text: str) -> float:
        if text.strip()[-1:].isdigit():
            units.parse_age(text)
        return kind.parse(text)

    return Kind("duration", f"0s to {maximum}; a number with ms, s, m (or min), h, d or w", parse, units.exact_duration)


def size(minimum: str) -> Kind[int]:
    """Return a type for sizes of at least `minimum`, parsed to bytes."""
    min_bytes = units.parse_size(minimum)

    def parse(text: str) -> int:
        value = units.parse_size(text)
        if value < min_bytes:
            raise errors.UsageError(f"{text} is too small; allowed: {minimum} and more")
        return value

    return Kind("size", f"{minimum} and more; {units.SIZE_ALLOWED}", parse, units.exact_size)


def split_address(address: str) -> tuple[str, int]:
    """Split a validated address into host and port, removing the brackets of an IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def is_loopback(address: str) -> bool:
    """Return whether only this machine can connect to the address."""
    host, _ = split_address(address)
    return host == "localhost" or (is_ip(host) and ipaddress.ip_address(host).is_loopback)


def is_wildcard(address: str) -> bool:
    """Return whether the address means all interfaces, which is valid for listening but not for connecting."""
    host, _ = split_address(address)
    return is_ip(host) and ipaddress.ip_address(host).is_unspecified


def is_url(text: str) -> bool:
    """Return whether this is an HTTP or HTTPS URL in ASCII, without a user, password or fragment."""
    try:
        url = urlsplit(text)
        return (
            url.scheme in ("http", "https") and bool(re.fullmatch(r"[\w.:-]{1,253}", url.hostname or ""))
            and bool((url.hostname or "").encode("idna")) and url.port != 0 and "@" not in url.netloc
            and bool(re.fullmatch("[!-~]+", text)) and "#" not in text
        )
    except ValueError:
        return False


def is_ip(host: str) -> bool:
    """Return whether the host is an IP address, and not a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _address(min_port: int) -> Callable[[str], str]:
    allowed = f"HOST:PORT or [IPv6]:PORT, with a port from {min_port} to 65535"

    def parse(text: str) -> str:
        match = re.fullmatch(r"(\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9_.-]{1,253}):([0-9]{1,5})", text)
        is_valid = match is not None and min_port <= int(match[2]) <= 65535
        if match is None or not is_valid or (match[1][0] == "[" and not is_ip(match[1].strip("[]"))):
            raise errors.UsageError(f"{text[:80]!r} is not an address; allowed: {allowed}")
        return f"{match[1]}:{int(match[2])}"

    return parse


def _parse_listen(text: str) -> str:
    # As in other servers, `:4801` and `*:4801` mean all interfaces.
    return _address(0)(re.sub(r"^\*?:(?=[0-9]+$)", "0.0.0.0:", text))


def _optional(parse: Callable[[str], str]) -> Callable[[str], str]:
    return lambda text: parse(text) if text else ""


def _list_of(parse: Callable[[str], str]) -> Callable[[str], tuple[str, ...]]:
    def parse_all(text: str) -> tuple[str, ...]:
        list_syntax.refuse_comment(text)
        return tuple(dict.fromkeys(map(parse, list_syntax.words(text))))

    return parse_all


def host_names(example: str) -> Kind[str]:
    """Return a type for a list of host names, parsed to a string with a space between two.

    A dot before a name, as Garage writes a domain, and one after it, as DNS does, are dropped.
    """
    def parse(text: str) -> str:
        rule = f"names such as {example}, without a scheme, a port or a *"
        return _checked(text.lower(), r"\.?[a-z0-9-]+(\.[a-z0-9-]+)*\.?", rule).strip(".")

    allowed = f"names such as {example}, separated by commas or spaces; or empty"
    return Kind("text", allowed, lambda text: " ".join(_list_of(parse)(text)))


def _parse_network(text: str) -> str:
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        raise errors.UsageError(f"{text[:80]!r} is not a network; allowed: {NETWORKS_ALLOWED}") from None
    if not network.prefixlen:
        raise errors.UsageError(f"{text} would trust every client; allowed: {NETWORKS_ALLOWED}")
    return str(network)


def _parse_path(text: str) -> Path:
    if not text or "\0" in text or "\n" in text:
        raise errors.UsageError(f"{text[:80]!r} is not a path; allowed: {PATH_ALLOWED}")
    return Path(ini.read_path(text))


def _parse_paths(text: str) -> tuple[Path, ...]:
    return tuple(map(Path, list_syntax.paths(text)))


def _parse_mode(text: str) -> int:
    value = int(_checked(text, "0?[0-7]{3}", MODE_ALLOWED), 8)
    if value & 0o600 != 0o600 or value & 0o111:
        raise errors.UsageError(f"{text} is not allowed; allowed: {MODE_ALLOWED}")
    return value


def _parse_secret(text: str) -> Secret:
    # The message must not quote the text: even an invalid secret is secret.
    if 0 < len(text) < MIN_SECRET_CHARS or not text.isprintable() or " " in text:
        raise errors.UsageError(f"invalid secret; allowed: {SECRET_ALLOWED}")
    return Secret(text)


PATH_ALLOWED = "a path; ~ is the home directory, and relative paths start at the node's working directory"
NETWORKS_ALLOWED = "IP addresses or networks such as 10.0.0.0/24, separated by commas or spaces; or empty"
MODE_ALLOWED = "an octal file mode that lets the owner read and write, such as 0600 or 0660"
SECRET_ALLOWED = f"{MIN_SECRET_CHARS} or more characters without spaces; p2pfs-node --new-secret makes one"

ADDRESS = Kind("address", "HOST:PORT or [IPv6]:PORT", _address(1))
OPTIONAL_ADDRESS = Kind("address", "HOST:PORT or [IPv6]:PORT, or empty", _optional(_address(1)))
LISTEN = Kind("address", "HOST:PORT or [IPv6]:PORT; port 0 lets the system choose", _parse_listen)
OPTIONAL_LISTEN = Kind(
    "address", "HOST:PORT or [IPv6]:PORT, or empty; port 0 lets the system choose", _optional(_parse_listen)
)
ADDRESSES = Kind[tuple[str, ...]](
    "addresses", "HOST:PORT, separated by commas or spaces", _list_of(ADDRESS.parse), ", ".join
)
NETWORKS = Kind[tuple[str, ...]]("networks", NETWORKS_ALLOWED, _list_of(_parse_network), ", ".join)
PATH = Kind[Path]("path", PATH_ALLOWED, _parse_path)
PATHS = Kind[tuple[Path, ...]](
    "paths", "paths, separated by commas; or empty", _parse_paths, lambda paths: ", ".join(map(str, paths))
)
OPTIONAL_PATH = Kind[Path | None](
    "path", PATH_ALLOWED + "; or empty", lambda text: _parse_path(text) if text else None, lambda path: str(path or "")
)
OUTPUT = Kind[str](
    "path", PATH_ALLOWED + "; - for standard output; or empty",
    lambda text: text if text in ("", "-") else str(_parse_path(text)),
)
MODE = Kind[int]("octal mode", MODE_ALLOWED, _parse_mode, lambda mode: f"{mode:04o}")
SECRET = Kind[Secret]("secret", SECRET_ALLOWED, _parse_secret, repr)
