"""Tests non-strict stores, which report unreadable or changing files and store everything else."""

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pfs import Client, errors
from p2pfs.client.download.decrypt import read_index
from p2pfs.client.download.encrypted_metadata import read_attributes
from p2pfs.formats.crypt.links import EncryptedLink as SealedLink
from p2pfs.protocol import wire
from tests.unit.cli.runner import Runner, on_terminal
from tests.unit.client.fake_node import FakeNode, random_bytes

LARGE = wire.MAX_SMALL + 1000


@pytest.fixture
def home(here: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A realistic home directory, with an agent's socket, unreadable entries and a name that is not UTF-8."""
    home = here / "home"
    (home / "locked").mkdir(parents=True)
    for name in ("notes", "secret", "gone", "locked/inside"):
        (home / name).write_text(name)
    (Path(os.fsdecode(os.fsencode(home) + b"/caf\xe9"))).touch()
    os.mkfifo(home / "fifo")
    real = os.open

    def refuse(path: bytes, flags: int, dir_fd: int | None = None) -> int:
        name = os.path.basename(path)
        if name == b"gone":
            os.unlink(path)
        if name in (b"secret", b"locked"):
            raise PermissionError(13, "Permission denied", path)
        return real(path, flags, dir_fd=dir_fd)

    with socket.socket(socket.AF_UNIX) as agent:
        monkeypatch.chdir(home)
        agent.bind("agent")
        monkeypatch.chdir(here)
        monkeypatch.setattr("p2pfs.local.tree_walk.os.open", refuse)
        yield home


@pytest.mark.parametrize("encrypt", [False, True])
def test_unstorable_entries_are_skipped_and_reported(node: FakeNode, client: Client, home: Path, encrypt: bool) -> None:
    stored = client.store(home, strict=False, encrypt=encrypt)
    assert {(os.path.basename(one.path), one.kind) for one in stored.left_out} == {
        ("agent", "special"), ("fifo", "special"), ("gone", "unread"), ("secret", "unread"), ("locked", "unread"),
        ("caf\udce9", "unread"),
    }
    assert all(one.path.startswith(f"{home}/") for one in stored.left_out)
    if encrypt:
        assert [entry.name for entry in client.ls(str(stored.link))] == ["notes"]
    else:
        assert node.trees[str(stored.cid)] == {b"notes": b"notes"}


def test_library_store_is_strict_by_default(node: FakeNode, client: Client, home: Path) -> None:
    with pytest.raises(errors.Refused, match="agent' is a socket"):
        client.store(home)
    assert not node.pinned


def test_unreadable_root_or_all_entries_is_an_error(node: FakeNode, client: Client, home: Path) -> None:
    for path in (home / "secret", home / "locked", home / "fifo"):
        with pytest.raises(errors.Refused, match=path.name):
            client.store(path, strict=False)
    (home / "notes").unlink()
    with pytest.raises(errors.Refused, match="nothing could be read: "):
        client.store(home, strict=False)
    assert not node.pinned


class ConcurrentWriter:
    """Modifies a file whenever it is read from offset 0."""

    def __init__(self, path: Path, write: Callable[[int], None]) -> None:
        self._inode, self._write, self._read, self._count = path.stat().st_ino, write, os.pread, 0

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        data = self._read(fd, length, offset)
        if not offset and length > 1 and os.fstat(fd).st_ino == self._inode:
            self._count += 1
            self._write(self._count)
        return data


@pytest.mark.trouble
@pytest.mark.parametrize("encrypt", [False, True])
@pytest.mark.parametrize("size", [1000, LARGE])
def test_files_that_are_written_to(
    remote: tuple[FakeNode, Client], here: Path, monkeypatch: pytest.MonkeyPatch, size: int, encrypt: bool
) -> None:
    """Uses a remote node, so that the client itself also reads the large files."""
    _, client = remote
    path = here / "d" / "file"
    path.parent.mkdir()
    (here / "d" / "other").write_text("other")
    first, later = random_bytes(size), random_bytes(size + 1)[:size]

    def store(write: Callable[[int], None]) -> tuple[bytes, list[str]]:
        path.write_bytes(first)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pread", ConcurrentWriter(path, write).pread)
            stored = client.store(here / "d", strict=False, encrypt=encrypt)
        cid, _, key = (stored.link or str(stored.cid)).partition("#")
        with client.open(f"{cid}/file" + (f"#{key}" if key else "")) as file:
            return file.read(), [one.kind for one in stored.left_out]

    def append(count: int) -> None:
        with path.open("ab") as file:
            file.write(b"more")

    def change(count: int) -> None:
        path.write_bytes(later)
        os.utime(path, ns=(0, count))

    grown, left_out = store(append)
    assert (grown.replace(b"more", b""), left_out) == (first, [])
    assert store(lambda count: change(count) if count == 1 else None) == (later, [])
    assert store(change) == (later, ["changed"])


def test_command_reports_skipped_entries_and_exits_10(run: Runner, node: FakeNode) -> None:
    folder = run.folder / "d"
    folder.mkdir()
    (folder / "notes").touch()
    os.mkfifo(folder / "fifo")
    done = run("store", "d")
    assert (done.returncode, done.stderr) == (0, b""), "nobody can store a FIFO, and cron should send no mail for it"
    (folder / os.fsdecode(b"caf\xe9")).touch()
    done = run("store", "d")
    assert done.returncode == 10
    assert b"caf\\\\xe9' is not UTF-8" in done.stderr
    (row,) = run.json("store", "d", code=10)
    assert [one["kind"] for one in row["left_out"]] == ["unread", "special"]
    assert run("store", "--strict", "d").returncode == 2
    named = run("id", "d")
    assert (named.returncode, named.stdout.split()[1:]) == (10, [b"d"])


def test_name_clash_is_reported(run: Runner, node: FakeNode) -> None:
    for folder in ("a", "b"):
        (run.folder / folder).mkdir()
        (run.folder / folder / "x").write_text(folder)
    done = run("store", "a/x", "b/x")
    assert done.returncode == 0
    assert b"a/x and b/x get the same name, x: it refers to the last of them" in done.stderr
    assert run("store", "a/x", "./a/x", "b").stderr == b""
    done = run("store", "--keep=1", "a/x", "b/x")
    assert (done.returncode, done.stdout) == (2, b"")


@pytest.mark.trouble
def test_lost_modes_warning_is_shown_once(run: Runner, node: FakeNode) -> None:
    for name, mode in (("tool", 0o755), ("diary", 0o600), ("notes", 0o644)):
        (run.folder / name).write_text(name)
        (run.folder / name).chmod(mode)
    assert "will not be" not in on_terminal(run, "store", "notes")[1]
    messages = on_terminal(run, "store", "tool", "notes", "diary")[1]
    assert messages.count("some files are executable, which they will not be when you get them back") == 1
    assert run("store", "tool").stderr == b""


def test_an_encrypted_directory_keeps_modes_and_times_where_no_node_sees_them(
    node: FakeNode, client: Client, here: Path
) -> None:
    for number, name in enumerate(("d/a/x", "d/a/y", "d/b")):
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        (here / name).write_text(name)
        (here / name).chmod(0o600 + number)
        os.utime(here / name, ns=(0, number * 10**9 + 1))
    (here / "d/link").symlink_to("b")
    os.utime(here / "d/link", ns=(0, -1), follow_symlinks=False)
    for folder in ("d/a", "d"):
        (here / folder).chmod(0o700)
        os.utime(here / folder, ns=(0, 5))
    stored = client.store(here / "d", encrypt=True, preserve=True)
    assert "META" not in node.records
    key, deadline = SealedLink.parse(str(stored.link)).value, client._deadline()
    table = read_attributes(client._calls, stored.cid, key, deadline)
    assert table is not None and table[0] == (0o700, (0, 5))
    rows = table.zip_rows(read_index(client._calls, stored.cid, key, deadline))
    assert {row.name: kept for row, kept in rows if kept is not None} == {
        "a": (0o700, (0, 5)), "x": (0o600, (0, 1)), "y": (0o601, (1, 1)), "b": (0o602, (2, 1)),
        "link": (None, (-1, 999_999_999)),
    }
    assert len(table) == 6
    plain = client.store(here / "d", encrypt=True)
    assert read_attributes(client._calls, plain.cid, SealedLink.parse(str(plain.link)).value, deadline) is None
    assert client.store(here / "d/a/x", encrypt=True, preserve=True).lost == []
