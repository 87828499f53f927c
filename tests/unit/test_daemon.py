"""Tests the `p2pfs-node` command line, and signal handling with a stub node."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pfs import errors

ROOT = Path(__file__).parents[2]
COMMAND = [sys.executable, str(ROOT / "bin/p2pfs-node")]
WAIT_S = 60


def run(*arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("P2PFS_")}
    return subprocess.run(
        [*COMMAND, *arguments],
        capture_output=True, text=True, timeout=WAIT_S, cwd=ROOT, env=inherited | environ, check=False,
    )


def test_print_config_is_the_committed_file() -> None:
    done = run("--print-config")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == (ROOT / "conf/node.ini").read_text()


def test_print_config_shows_what_is_effective() -> None:
    done = run("-c", "conf/node.ini", "-o", "node.zone=r1", "--print-config", P2PFS_NODE_CAPACITY="2")
    assert "\nzone = r1\n" in done.stdout
    assert "\ncapacity = 2.0\n" in done.stdout


@pytest.mark.trouble
def test_check_config() -> None:
    assert run("-c", "conf/node.ini", "--check-config").stdout == "conf/node.ini: good\n"
    done = run("-c", "conf/node.ini", "--check-config", P2PFS_STORAGE_MAX_SIZE="1GB")
    assert (done.returncode, done.stderr) == (0, "")
    done = run("-c", "conf/node.ini", "-o", "node.lisen=a:1", "--check-config")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "p2pfs-node: error: -o: [node] has no option lisen; did you mean listen?\n"


def test_check_config_names_absent_disks_but_lets_a_reload_go_on() -> None:
    done = run("-c", "conf/node.ini", "--check-config", P2PFS_STORAGE_DISKS="/tmp /absent{1...2}")
    assert (done.returncode, done.stdout) == (0, "conf/node.ini: valid, but 2 of 3 disks cannot be used now\n")
    assert re.findall("(/.*): it does not exist", done.stderr) == ["/absent1", "/absent2"]


@pytest.mark.trouble
def test_new_secret_is_new_and_alone_on_standard_output() -> None:
    first, second = run("--new-secret"), run("--new-secret")
    assert re.fullmatch("[0-9a-f]{64}\n", first.stdout)
    assert first.stdout != second.stdout
    assert "umask 077" in first.stderr


@pytest.mark.trouble
def test_version_and_help() -> None:
    assert re.fullmatch(r"p2pfs-node \d+\.\d+\.\d+\n", run("--version").stdout)
    assert "Signals:" in run("--help").stdout


@pytest.mark.trouble
@pytest.mark.parametrize("option", ["--help", "--version", "--new-secret", "--print-config"])
def test_output_errors_and_broken_pipe(option: str) -> None:
    for target, code, message in (
        (">/dev/full", 6, "standard output: no space left on device"),
        (">&-", 2, "standard output is closed; give it a file, a pipe or /dev/null"),
        ("| true; exit ${PIPESTATUS[0]}", 128 + signal.SIGPIPE, ""),
    ):
        script = f'"$0" "$1" {option} {target}'
        words = ["bash", "-c", script, *COMMAND]
        done = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert done.returncode == code, done.stderr
        assert done.stderr == (f"p2pfs-node: error: {message}\n" if message else "")


@pytest.mark.trouble
def test_node_does_not_start_on_unmounted_disk(tmp_path: Path) -> None:
    file, data = tmp_path / "node.ini", tmp_path / "data"
    run("init", "-c", str(file), "--listen=127.0.0.1:0", "-o", f"node.data_dir={data}")
    data.rename(tmp_path / "disk")
    data.mkdir()
    done = run("-c", str(file), STATE_DIRECTORY=str(tmp_path / "disk"))
    assert done.returncode == errors.Unready.exit_code
    assert f"{tmp_path}/disk holds the data of a node, too" in done.stderr
    assert f"{data} holds no data" in done.stderr and "is its disk mounted?" in done.stderr
    assert not list(data.iterdir())
    data.rmdir()
    assert run("-c", str(file)).returncode == errors.Unready.exit_code
    assert not data.exists()


@pytest.mark.trouble
def test_a_node_does_not_start_with_the_disk_of_another_one(tmp_path: Path) -> None:
    for name in ("a", "b"):
        folder = tmp_path / name
        run("init", "-c", f"{folder}/node.ini", "--listen=127.0.0.1:0", "-o", f"node.data_dir={folder}/data")
    shutil.rmtree(tmp_path / "a/data")
    (tmp_path / "b/data").rename(tmp_path / "a/data")
    (tmp_path / "a/data/cluster").unlink()
    done = run("-c", f"{tmp_path}/a/node.ini")
    assert done.returncode == errors.Refused.exit_code
    assert "is another disk mounted there?" in done.stderr


def test_a_node_refuses_to_start_with_an_sqlite_that_is_too_old(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import sqlite3\nsqlite3.sqlite_version, sqlite3.sqlite_version_info = '3.33.0', (3, 33, 0)\n"
    )
    (tmp_path / "node.ini").write_text(f"[node]\ndata_dir = {tmp_path}/data\n")
    done = run("-c", str(tmp_path / "node.ini"), PYTHONPATH=str(tmp_path))
    assert done.returncode == errors.Refused.exit_code
    assert "needs SQLite 3.34 or newer" in done.stderr and "uses 3.33.0" in done.stderr
    assert not (tmp_path / "data").exists()


def test_usage_error_does_not_quote_arguments() -> None:
    done = run("-o", "cluster.secret=hunter2")
    assert done.returncode == 2
    assert "Usage:" in done.stderr
    assert "hunter2" not in done.stderr


def test_error_message_is_sanitized() -> None:
    # The message may come from the inviting node, or from anyone who has the token.
    done = run("-c", "conf/node.ini", "-o", "node.\x1b[2Jx\nb is a node=1", "--check-config")
    assert done.stderr.startswith("p2pfs-node: error: -o: [node] has no option ?[2Jx\n  b is a node")


# --- signals, in a process with a stub node -----------------------------------------------------------

PROGRAM = """
import p2pfs.patched, sys
from types import SimpleNamespace
from p2pfs import config, daemon, errors, green
from p2pfs.base import logs
from p2pfs.daemon import Daemon
from p2pfs.base.systemd import Notifier

class Node:
    address, control_path, identity = "here:1", "/run/x", SimpleNamespace(id="me")
    engine = SimpleNamespace(raft_node=SimpleNamespace(prepare_stop=lambda: print("hand over", flush=True)))
    reloading = green.Semaphore()
    over = green.Event()
    def start(self): pass
    def wait(self):
        if "stuck" in sys.argv:
            print("stuck", flush=True)
            for _ in range(10**9): pass  # half a minute, should nobody end it
        self.over.wait(60)  # a hub without any timer would end
        if "fail" in sys.argv: raise errors.IdentityRefused("a second one")
    def reload(self, new): print("reload", new.log.level, new.node.zone, flush=True)
    def drain(self, grace_s):
        print("drain", flush=True)
        green.Event().wait(grace_s if "busy" in sys.argv else 0)
    def stop(self):
        print("stop", flush=True)
        if "hang" in sys.argv: green.Event().wait(60)
        self.over.set()
        green.sleep(0.01)
        print("stopped", flush=True)

read = lambda: config.load(sys.argv[1], [], {})
logs.set_up("info", "text", environ={})
if "hang" in sys.argv: daemon.STOP_TIMEOUT_S = 0.2
Daemon(Node(), read(), read, Notifier()).run()
"""


class Process:
    """Runs PROGRAM. A wait for output ends at the latest when the process closes the pipe."""

    def __init__(self, tmp_path: Path, *words: str, **environ: str) -> None:
        self.ini = tmp_path / "node.ini"
        self.ini.write_text("[log]\nlevel = info\n")
        self._process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(self.ini), *words], cwd=ROOT, text=True, env=os.environ | environ,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        self.wait_for("node ready")

    def wait_for(self, words: str) -> list[str]:
        assert self._process.stdout
        seen = []
        for line in self._process.stdout:
            seen.append(line)
            if words in line:
                return seen
        raise AssertionError(f"no {words!r} in {''.join(seen)}")

    def send(self, name: str) -> None:
        self._process.send_signal(getattr(signal, name))

    def end(self) -> tuple[int, list[str]]:
        output, _ = self._process.communicate(timeout=WAIT_S)
        return self._process.returncode, output.splitlines()


@pytest.mark.trouble
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_signal_drains_then_stops(tmp_path: Path, name: str) -> None:
    process = Process(tmp_path)
    process.send(name)
    code, lines = process.end()
    assert code == 0, lines
    steps = ["hand over", "drain", "stop", "stopped"]
    assert [line for line in lines if line in steps] == steps
    assert "node stopped" in lines[-1]


def test_second_signal_stops_at_once(tmp_path: Path) -> None:
    process = Process(tmp_path, "busy")
    process.send("SIGTERM")
    process.wait_for("drain")
    process.send("SIGTERM")
    code, lines = process.end()
    assert code == 0, lines
    assert lines.count("stop") == 1


def test_a_stop_that_hangs_ends_with_the_process(tmp_path: Path) -> None:
    """A native thread that is blocked on an unresponsive disk cannot be cancelled."""
    process = Process(tmp_path, "hang")
    process.send("SIGTERM")
    process.wait_for("stop")
    started = time.monotonic()
    code, lines = process.end()
    assert (code, time.monotonic() - started < 30) == (1, True), lines
    assert "shutdown took over 0.2 s" in lines[-1]


def test_hangup_reloads_what_can_change(tmp_path: Path) -> None:
    process = Process(tmp_path)
    process.ini.write_text("[log]\nlevel = debug\n[node]\nzone = b\n")
    process.send("SIGHUP")
    lines = process.wait_for("configuration reloaded")
    assert "reload debug \n" in lines
    assert any("log.level is now debug" in line for line in lines)
    assert any("node.zone changed" in line and "needs a restart" in line for line in lines)
    process.ini.write_text("[log]\nlevl = debug\n")
    process.send("SIGHUP")
    assert "did you mean level?" in process.wait_for("the old one stays")[-1]
    process.send("SIGUSR1")
    process.wait_for("Greenlet")
    process.send("SIGTERM")
    code, lines = process.end()
    assert code == 0, lines


def test_failure_of_the_node_ends_the_process(tmp_path: Path) -> None:
    process = Process(tmp_path, "fail")
    process.send("SIGTERM")
    code, lines = process.end()
    assert code != 0
    assert "a second one" in lines[-1]
    assert lines.count("stopped") == 1


def test_watchdog_abort_dumps_traceback(tmp_path: Path) -> None:
    process = Process(tmp_path, "stuck")
    process.wait_for("stuck")
    process.send("SIGABRT")
    code, lines = process.end()
    assert code == -signal.SIGABRT
    assert "Fatal Python error: Aborted" in "".join(lines) and "in wait" in "".join(lines)


def test_systemd_is_notified_of_each_state(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(WAIT_S)
        manager.bind(str(tmp_path / "notify"))

        def expect(first: str) -> None:
            while not (message := manager.recv(4096).decode()).startswith(first):
                assert message == "WATCHDOG=1", message

        process = Process(tmp_path, NOTIFY_SOCKET=str(tmp_path / "notify"), WATCHDOG_USEC="60000")
        expect("READY=1\nSTATUS=listening on here:1")
        for _ in range(3):
            expect("WATCHDOG=1")
        process.send("SIGHUP")
        expect("RELOADING=1\nMONOTONIC_USEC=")
        expect("READY=1")
        process.send("SIGTERM")
        expect("STOPPING=1")
        assert process.end()[0] == 0
