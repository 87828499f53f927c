"""Tests that `--timeout` ends any wait (node, pipe or terminal), and EOF at the passphrase prompt."""

import fcntl
import importlib
import os
import pty
import subprocess
import termios
import threading

import pytest

from p2pfs import Client, errors
from p2pfs.cli.output import notes
from p2pfs.protocol import wire
from tests.unit.cli.runner import WAIT_S, Runner
from tests.unit.client.fake_node import ClientClosed, FakeConnection, FakeNode, random_bytes

TIMEOUT_MESSAGE = b"p2pfs-cli: error: not done within 0.5 s; increase --timeout\n"


@pytest.mark.trouble
@pytest.mark.parametrize("words", [("id", "-"), ("store", "-"), ("stat", "-"), ("import", "fifo"), ("id", "-", "-")])
def test_timeout_on_stalled_input(run: Runner, words: tuple[str, ...]) -> None:
    os.mkfifo(run.folder / "fifo")
    ours, theirs = os.pipe()
    with open(ours) as pipe:
        done = run("--timeout=500ms", *words, stdin=pipe)
    os.close(theirs)
    assert done.returncode == 4
    assert done.stderr.replace(b"-: not", b"not") == TIMEOUT_MESSAGE * (len(words) - 1)


@pytest.mark.trouble
@pytest.mark.parametrize("words", [("cat", "f"), ("ls",), ("export", "f", "-o", "-")])
def test_timeout_on_blocked_output(run: Runner, node: FakeNode, words: tuple[str, ...]) -> None:
    node.put(random_bytes(3_000_000), "f")
    for number in range(3000):
        node.put(b"x", f"pin {number}")
    with run.start("--timeout=500ms", *words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(WAIT_S) == 4
            assert process.stderr is not None
            assert process.stderr.read() == TIMEOUT_MESSAGE
        finally:
            process.kill()


def test_timeout_at_passphrase_prompt(run: Runner) -> None:
    (run.folder / "f").write_bytes(b"x")
    ours, theirs = pty.openpty()
    with run.start("--timeout=500ms", "store", "--passphrase", "f", stdin=theirs, stdout=theirs, stderr=theirs,
                   start_new_session=True) as process:
        os.close(theirs)
        assert process.wait(WAIT_S) == 4
    assert b"not done within 0.5 s" in os.read(ours, 65536)
    os.close(ours)


def test_eof_at_passphrase_prompt(run: Runner) -> None:
    (run.folder / "f").write_bytes(b"x")
    ours, theirs = pty.openpty()
    with run.start("store", "--passphrase", "f", stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
                   preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)) as process:
        os.close(theirs)
        seen = b""
        while b"passphrase: " not in seen:
            seen += os.read(ours, 65536)
        os.write(ours, b"\x04")
        assert process.wait(WAIT_S) == 2
    assert b"p2pfs-cli: error: no passphrase was entered" in os.read(ours, 65536)
    os.close(ours)


@pytest.mark.trouble
@pytest.mark.parametrize("encrypt", [False, "link"])
def test_timeout_when_node_stops_reading(node: FakeNode, encrypt: bool | str) -> None:
    release = threading.Event()

    def hang(conn: FakeConnection, line: wire.Line) -> None:
        release.wait(WAIT_S)
        raise ClientClosed

    node.hooks["STORE"] = hang
    raised: list[type[BaseException]] = []

    def store() -> None:
        source, sink = os.pipe()
        feeder = threading.Thread(target=_feed, args=(sink,))
        feeder.start()
        with Client(node.address, timeout_s=0.5) as client, open(source, "rb", buffering=0) as file:
            try:
                client.store(file, encrypt=encrypt)
            except errors.DeadlinePassed as error:
                raised.append(type(error))
        feeder.join(WAIT_S)

    thread = threading.Thread(target=store)
    thread.start()
    thread.join(5)
    release.set()
    thread.join(WAIT_S)
    assert raised == [errors.DeadlinePassed], "it waited for as long as the protocol lets a node take nothing"


def _feed(sink: int) -> None:
    with open(sink, "wb", buffering=0) as pipe:
        try:
            while pipe.write(bytes(65536)):
                pass
        except BrokenPipeError:
            pass


def test_a_timeout_during_an_import_gets_no_note_about_it(tmp_path, monkeypatch):
    (tmp_path / "interrupted.py").write_text("error = TimeoutError(); error.add_note('ours'); raise error")
    (tmp_path / "importing.py").write_text("lazy import interrupted\ninterrupted.name")
    (tmp_path / "command.py").write_text("lazy import importing\nimporting.name")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(TimeoutError) as caught:
        importlib.import_module("command")
    assert len(caught.value.__notes__) > 1 and list(notes(caught.value)) == ["ours"]
