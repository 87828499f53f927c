"""Checks the documentation against the code."""

import configparser
import importlib
import re
import sqlite3
import sys
from pathlib import Path

import pytest

from devtools import write_metrics
from devtools.harness.all_verbs import VERBS
from p2pfs import daemon, errors, metrics
from p2pfs.catalog.catalog import Catalog
from p2pfs.cli import usage
from p2pfs.cli.commands.upload import SKIPPED_EXIT
from p2pfs.cli.run_command import COMMANDS
from p2pfs.config.options import ALL_OPTIONS
from p2pfs.formats.crypt import directory_index, keys, links, segments
from p2pfs.ledger.storage.writer import Ledger
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol import wire
from p2pfs.protocol.rights import Right
from p2pfs.version import VERSION
from tests.doc_pages import DOCS, PAGES, ROOT, cells, read_page, section

RIGHTS = {str(right.name).lower(): right for right in Right}
GENERATED = ("CONFIGURATION.md", "METRICS.md")
MAX_USER_WORDS = 28_000


def first_cells(table: str) -> list[str]:
    """Returns the code spans that start a table's rows."""
    return re.findall(r"^\| `([^`]+)` ", table, re.MULTILINE)


# --- docs/internals/PROTOCOL.md ----------------------------------------------------------------------

def line_of(verb: wire.Verb) -> str:
    return " ".join([verb.name, *(name for name, _ in verb.args), *(["length"] if verb.max_body is not None else [])])


def test_protocol_lists_every_verb() -> None:
    users = [verb for verb in VERBS.values() if Right.MEMBER not in verb.needs and verb.name != "HELLO"]
    members = [verb for verb in VERBS.values() if verb not in users]
    assert sorted(first_cells(section("PROTOCOL.md", "4."))) == sorted(map(line_of, members))
    assert sorted(first_cells(section("PROTOCOL.md", "5."))) == sorted(map(line_of, users))


def test_the_protocol_lists_what_each_right_is_for() -> None:
    def needing(right: Right, verbs: dict[str, wire.Verb] = VERBS) -> list[str]:
        return sorted(name for name, verb in verbs.items() if right in verb.needs)

    rows = {right: verbs for right, _, verbs in cells(section("PROTOCOL.md", "1.")) if right in RIGHTS}
    assert rows.pop("member") == "all of section 4 but HELLO"
    others = Right.STORE | Right.ADMINISTER | Right.JOIN | Right.MIRROR
    assert rows.pop("read") == "HELLO, and all of section 5 that needs none of the next four"
    assert all((Right.READ in row.needs) != bool(row.needs & (others | Right.MEMBER)) for row in VERBS.values())
    assert sorted(re.findall("[A-Z]+", rows.pop("local"))) == needing(Right.LOCAL, VERBS | wire.RECORDS)
    assert rows["administer"] == "the verbs below"
    rows["administer"] = " ".join(section("PROTOCOL.md", "1.").split("need *administer*:")[1].split(".")[0].split())
    for right, verbs in rows.items():
        assert sorted(verbs.split(", ")) == needing(RIGHTS[right])
    assert list(rows) == ["store", "administer", "join", "mirror"]


def test_the_protocol_lists_every_record() -> None:
    grammar = section("PROTOCOL.md", "6.").split("```")[1]
    for verb in wire.RECORDS.values():
        words = " SP ".join([f'"{verb.name}"', *line_of(verb).split()[1:]])
        assert f"{words} CRLF" in grammar
    assert set(re.findall(r'"([A-Z]+)"', grammar)) == set(wire.RECORDS)


def test_the_protocol_lists_every_error() -> None:
    def then(cls: type[errors.P2pfsError]) -> str:
        return ", ".join(["closes"] * cls.is_fatal + ["elsewhere"] * cls.is_retryable)

    expected = [
        f"| `{cls.token}` | {cls.exit_code} | {then(cls)} | {(cls.__doc__ or '').strip()} |"
        for cls in sorted(errors.BY_TOKEN.values(), key=lambda cls: cls.exit_code)
    ]
    rows = section("PROTOCOL.md", "8.").split("|---|---|---|---|\n")[1].split("\n\n")[0]
    assert rows.splitlines() == expected


def test_protocol_limits() -> None:
    text = section("PROTOCOL.md", "2.")
    mib = 1024 * 1024
    assert f"at most {wire.MAX_LINE} bytes with its CRLF" in text
    assert f"at most {wire.MAX_LENGTH_DIGITS} digits" in text
    assert f"at most {wire.MAX_MESSAGE // mib} MiB; blocks at most {wire.MAX_BLOCK // mib} MiB" in text
    assert f"a `PART` at most {wire.MAX_PART // mib} MiB" in text


def test_protocol_timeouts() -> None:
    limits = TimeLimits()
    table = section("PROTOCOL.md", "3.")
    seconds = dict(re.findall(r"^\| (.+?) \| (.+?) \|$", table, re.MULTILINE))
    for label, documented in {
        "TLS handshake": f"{limits.handshake_s:g}",
        "the rest of a line after its first byte": f"{limits.line_s:g}",
        "a body or reply without progress":
            f"{limits.progress_s:g}; {limits.idle_s:g} when sending to a user's client, whose reader may pause",
        "a body or reply as a whole": f"{limits.body_s:g}, plus one per {limits.bytes_per_s / 1024:g} KiB",
        "the first byte of a response to a control verb":
            f"probe timeout (PING, PINGREQ), else {limits.control_answer_s:g}",
        "the first byte of a response to a bulk verb": f"{limits.bulk_answer_s:g}",
        "between requests": f"{limits.idle_s:g}, then the server closes",
    }.items():
        assert seconds[label] == documented
    assert seconds["between the records of a streaming request"].startswith(f"{limits.record_s:g};")
    assert seconds["between the parts of a streaming response"].startswith(f"{limits.part_s:g};")


# --- docs/internals/LIMITS.md ------------------------------------------------------------------------

UNITS = {"": 1, "B": 1, "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3, "s": 1, "ms": 1}


def limit_rows() -> list[list[str]]:
    return cells(read_page("LIMITS.md").partition("\n## Impact of attacks")[0])


def limit_in_the_code(location: str) -> object:
    """Returns an option's default, or the value of a constant given by module and name."""
    option = re.fullmatch(r"`\[(\w+)\] (\w+)`", location)
    if option:
        row = ALL_OPTIONS[f"{option[1]}.{option[2]}"]
        return row.kind.parse(row.default)
    module, name, *field = location.strip("`").split(".")
    found = getattr(importlib.import_module("p2pfs." + module.replace("/", ".")), name)
    return found._field_defaults[field[0]] if field else found


def test_limits_are_those_of_the_code() -> None:
    compared = 0
    for label, limit, location, _ in limit_rows():
        if location.startswith("`"):
            number, _, unit = limit.partition(" ")
            assert limit_in_the_code(location) == int(number) * UNITS[unit], label
            compared += 1
    assert compared > 50


def test_limit_error_tokens_exist() -> None:
    for _, _, _, beyond in limit_rows():
        for token in re.findall(r"`([A-Z_]+)`", beyond):
            assert token in errors.BY_TOKEN


def test_the_limits_name_every_reason_to_close_a_connection() -> None:
    source = "".join((ROOT / "p2pfs" / "net" / name).read_text() for name in ("connection_limits.py", "server.py"))
    reasons = set(re.findall(r'(?:record_rejection|_SlotQuota)\("(\w+)"', source))
    documented = " ".join(row[3] for row in limit_rows())
    assert reasons == set(re.findall(r"\(`(\w+)`\)", documented))


# --- docs/internals/CIPHERS.md -----------------------------------------------------------------------

def test_encryption_format() -> None:
    text = read_page("CIPHERS.md")
    for number in (segments.HEADER_BYTES, segments.capacity(0), segments.capacity(1)):
        assert f"`{number}`" in section("CIPHERS.md", "Formats")
    for label in (directory_index.CONTEXT, keys._KEY_FILE_INFO, keys._CONTENT_INFO, keys._CONTENT_HEADER_INFO):
        assert re.search(rf'[`"]{label.decode()}[`"]', text), label
    minimum, maximum = keys.MIN_SCRYPT_LOG_N, keys.MAX_SCRYPT_LOG_N
    assert f"r = {keys.SCRYPT_R}, p = 1, 32 bytes); {minimum} to {maximum}, {keys.SCRYPT_LOG_N} when stored" in text
    assert f"at most {links.MAX_CHARS} characters" in text
    assert (
        f"at most {directory_index.MAX_LINE_BYTES} bytes:" in text
        and f"At most {directory_index.MAX_DEPTH} directories deep" in text
    )
    assert (
        f"files `0/0` to `{directory_index.stream_path(directory_index.GROUP - 1)}`, "
        f"`{directory_index.stream_path(directory_index.GROUP)}`"
        in text
    )
    assert directory_index.header_line().decode() in text


def test_encryption_example_decrypts() -> None:
    ciphertext = bytes.fromhex(
        section("CIPHERS.md", "Formats").partition("are `p2pfs`:\n```\n")[2].partition("\n")[0]
    )
    cipher = segments.Cipher(bytes(range(32)), ciphertext[: segments.HEADER_BYTES])
    whole = next(segments.segments(segments.plaintext_size(len(ciphertext))))
    assert bytes(cipher.decrypt(whole, memoryview(ciphertext), memoryview(bytearray(len(ciphertext))))) == b"p2pfs"


def test_the_page_on_encryption_names_the_options_of_store() -> None:
    words = re.findall(r"--[a-z-]+", " ".join(row[0] for row in cells(section("ENCRYPTION.md", "Encrypt files"))))
    kinds = re.findall(r"--(?:encrypt|passphrase|convergent|plain)\b", usage.USAGE)
    assert set(words) == {*kinds, "--key-file", "--passphrase-file"}


# --- metrics, exit codes, log lines and database columns ---------------------------------------------


def test_every_metric_is_documented() -> None:
    assert read_page("METRICS.md") == write_metrics.to_markdown(), "run `make reference`"
    assert {f"p2pfs_{it}" for it in write_metrics.INVESTIGATE_IF} <= {it.name for it in metrics.table()}


def test_every_exit_code_is_documented() -> None:
    used = {0, *(cls.exit_code for cls in errors.BY_TOKEN.values())}
    rows = cells(section("SCRIPTING.md", "Write a shell").partition("| exit code |")[2])
    assert [int(row[0]) for row in rows] == sorted({*used, SKIPPED_EXIT})
    documented = usage.USAGE.partition("Exit codes:")[2].partition("\n\n")[0]
    assert {int(code) for code in re.findall(r"(?:^|  )(\d+)  ", documented, re.MULTILINE)} == {*used, SKIPPED_EXIT}
    node_codes = {int(code) for code in re.findall(r"(\d+) [a-z]", daemon.USAGE.partition("Exit codes:")[2])}
    assert {0, errors.ConfigError.exit_code, errors.Refused.exit_code} < node_codes < used


def test_the_log_lines_are_those_of_the_code() -> None:
    source = "".join(path.read_text() for path in (ROOT / "p2pfs").rglob("*.py"))
    source = re.sub(r'"\s+f?"', "", source)
    # The member's state is an argument of this log line.
    source = source.replace('"member %s is %s"', '"member %s is suspect"')
    lines = re.findall(r"`([^`]+)`", section("MONITORING.md", "Read the node's log").partition("\n- ")[2])
    assert len(lines) > 20
    for line in lines:
        for piece in re.split(r"…|NAME|HOST:PORT|\bN\b", line):
            assert piece.strip(" :;") in source, piece


@pytest.mark.parametrize(("title", "kind"), [("Catalog", Catalog), ("Ledger", Ledger)])
def test_the_columns_are_those_of_the_database(tmp_path: Path, title: str, kind: type[Catalog | Ledger]) -> None:
    kind(tmp_path / "sqlite").close()
    with sqlite3.connect(tmp_path / "sqlite") as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        columns = {name: [row[1] for row in db.execute(f"PRAGMA table_info({name})")] for name in tables}
    db.close()
    table = section("STORE.md", title).partition("| table |")[2].partition("\n\n")[0]
    listed = {row[0].strip("`"): re.findall(r"`([a-z0-9_]+)`", row[1]) for row in cells(f"| table |{table}")}
    assert listed == columns


# --- all pages ---------------------------------------------------------------------------------------

def exists(folder: Path, target: str) -> bool:
    """Returns whether `PATH` or `PATH#anchor` leads somewhere. Anchors are made from headings as on GitHub."""
    path, _, anchor = target.partition("#")
    if not anchor or not (folder / path).exists():
        return (folder / path).exists()
    titles = re.findall(r"(?m)^#+ (.+)", re.sub(r"(?ms)^```.*?^```", "", (folder / path).read_text()))
    return anchor in {re.sub(r"[^\w -]", "", it.lower()).replace(" ", "-") for it in titles}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)", page.read_text()):
        assert target.startswith("https://") or exists(page.parent, page.name * (target[0] == "#") + target), target


def test_every_page_and_anchor_that_a_file_names_exists() -> None:
    files = [it for folder in ("p2pfs", "conf", "docs", "devtools") for it in (ROOT / folder).rglob("*")]
    stems, missing = {it.stem.lower() for it in PAGES}, []
    for file in {*files, *PAGES, ROOT / "Makefile"}:
        if file.is_file() and file.suffix not in (".pyc", ".so", ".png"):
            text = re.sub(r'"\n\s*f?"', "", file.read_text(errors="replace"))
            missing += [(file, it) for it in re.findall(r"docs/[\w/]+\.md(?:#[\w-]+)?", text) if not exists(ROOT, it)]
            names = re.findall(r"p2pfs-cli\s+manual(?: |\n[ #]*)([a-z0-9]+)\b(?!-)", text)
            missing += [(file, it) for it in names if it not in stems]
    assert missing == []


def test_the_user_pages_stay_short() -> None:
    assert sum(len(it.read_text().split()) for it in DOCS.glob("*.md") if it.name not in GENERATED) <= MAX_USER_WORDS
    assert len((ROOT / "README.md").read_text().splitlines()) <= 70


def test_the_contents_list_every_page_by_the_name_that_shows_it() -> None:
    stems = [it.stem.lower() for it in PAGES if it.name != "README.md"]
    assert len(set(stems)) == len(stems)
    assert sorted(re.findall(r"\[(\w+)\]\(", (DOCS / "README.md").read_text())) == sorted(stems)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_options_and_verbs_that_pages_name_exist(page: Path) -> None:
    text = page.read_text()
    for name_section, key in re.findall(r"`\[(node|cluster|storage|repair|gateway|s3|oidc|alerts|log)\] (\w+)", text):
        assert f"{name_section}.{key}" in ALL_OPTIONS
    for key in re.findall(r"-o (\w+\.\w+)=", text):
        assert key in {*ALL_OPTIONS, "section.key"}
    code = [*re.findall(r"`([^`\n]+)`", text), *re.findall(r"^```.*?^```", text, re.MULTILINE | re.DOTALL)]
    for verb in re.findall(r"p2pfs-cli (?:--?\S+ )*([a-z-]+)\b", "\n".join(code)):
        assert verb in COMMANDS, verb


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_pages_name_no_path_of_the_machine_they_were_written_on(page: Path) -> None:
    for path in (str(ROOT), sys.prefix, str(Path.home())):
        assert len(path) < 3 or not re.search(rf"(?<![\w.~/]){re.escape(path)}\b", page.read_text()), path


def test_documented_paths_exist() -> None:
    architecture = read_page("ARCHITECTURE.md")
    for name in re.findall(r"`((?:\w+/)*\w+(?:\.py|/))`", architecture):
        assert any((folder / name).exists() for folder in (ROOT, ROOT / "p2pfs", DOCS)), name


def test_the_glossary_defines_each_term_once() -> None:
    rows = cells(read_page("GLOSSARY.md"))
    terms = [term.strip() for row in rows for term in row[0].split(",")]
    assert terms and len(terms) == len(set(terms))
    assert all(meaning for _, meaning in rows)


def test_the_changelog_knows_this_version() -> None:
    assert re.search(rf"^## {re.escape(VERSION)}( |$)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)


# --- CONTRIBUTING.md ---------------------------------------------------------------------------------

def test_every_dependency_has_its_row() -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    required = [line.split()[0] for line in setup["options"]["install_requires"].split("\n") if line]
    rows = cells(section("CONTRIBUTING.md", "Dependencies"))
    assert sorted(row[0].strip("`") for row in rows) == sorted(required)
    assert all(row[2] for row in rows)
