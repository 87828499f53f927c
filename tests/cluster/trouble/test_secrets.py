"""No secret ever appears in logs, output, errors, process arguments, metrics or responses."""

import contextlib
import json
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import NODE, Cluster, Node, run, wait_until
from p2pfs import Client, errors
from p2pfs.net import tls
from p2pfs.net.client_connection import split_address
from tests.sockets import issue_tls_files

OURS, NEXT, THEIRS = (secrets.token_hex(32) for _ in range(3))
BAD = "too-short-for-a-secret-" + secrets.token_hex(2)
"""An invalid secret, which must not be quoted in errors either."""

CRASHES = """
import p2pfs.patched, runpy, sys
sys.argv = sys.argv[2:]
from p2pfs.pins.resolve_ref import Resolver

def crash(resolver, ref):
    (node,) = (it.cell_contents for it in resolver.config.__closure__)
    secret = node.config.secrets[0]
    raise ZeroDivisionError(f"{secret} {secret!r} {node.config} {vars(node)} {vars(node.identity)} {resolver}")

Resolver.find_plain = crash
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Transcript:
    """All externally visible output, each piece with its source."""

    def __init__(self) -> None:
        self.texts: list[tuple[str, bytes]] = []

    def add(self, source: str, text: str | bytes) -> None:
        self.texts.append((source, text if isinstance(text, bytes) else text.encode()))

    def run(self, *args: str, typed: str = "", **environment: str) -> int:
        """Run a `p2pfs-node` command that exits on its own, record its output, and return its exit code."""
        done = run(NODE, *args, timeout=60, input=typed, env={**os.environ, **environment})
        # --print-config must show the secret as `(set)`.
        self.add(" ".join(args), done.stdout + done.stderr)
        return done.returncode

    def leaks(self, hidden: dict[str, bytes]) -> list[tuple[str, str]]:
        """Return (label, source) for each secret that appears in the output."""
        return [(label, source) for source, text in self.texts for label, secret in hidden.items() if secret in text]


def key_of(path: Path) -> bytes:
    """Return the first line of key material in a PEM file."""
    return path.read_bytes().splitlines()[1]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Two nodes whose STAT handler crashes with all its state in the message, and a third node with another secret."""
    (tmp_path / "crashes.py").write_text(CRASHES)
    options = {"cluster__secret": "", "cluster__replicas": "1", "cluster__write_quorum": "1", "log__level": "debug"}
    cluster = Cluster(tmp_path, 3, **options)
    for node, secret in zip(cluster, (OURS, OURS, THEIRS), strict=True):
        path = tmp_path / f"{node.name}.secret"
        path.write_text(secret + "\n")
        path.chmod(0o600)
        node.options["cluster.secret_file"] = str(path)
        node.prefix = [sys.executable, str(tmp_path / "crashes.py")]
    cluster[1].options["log.format"] = "json"
    try:
        for node in cluster:
            node.start()
        wait_until(lambda: list(cluster[0].states().values()) == ["alive", "alive"], 60, "two nodes meet")
        yield cluster
    finally:
        cluster.close()


def work(transcript: Transcript, node: Node, folder: Path) -> None:
    """Run common user commands, including some that fail."""
    (folder / "file").write_bytes(b"hello")
    for args in (
        ["store", "--name=kept", f"{folder / 'file'}"], ["ls"], ["cat", "kept"], ["stat", "kept"], ["explain", "kept"],
        ["peers"], ["--json", "status"], ["cat", "nothing"], ["rm", "nothing"], ["audit", "--wait"], ["gc"], ["drain"],
        ["forget", "nobody"], ["forget", "--revoke", "a" * 32], ["grant", "--role=root", "-o", f"{folder / 'x'}", "x"],
        ["grant", "--role=store", "-o", f"{folder / 'eve'}", "eve"],
    ):
        done = node.cli(*args, check=False)
        transcript.add(f"p2pfs-cli {' '.join(args)}", done.stdout + done.stderr)
    with Client(str(node.control)) as client:
        transcript.add("metrics", client.metrics())
        with pytest.raises(errors.InternalError) as crash:
            client.stat("kept")
        transcript.add("the answer of a verb that crashed", str(crash.value))


def garbage(transcript: Transcript, node: Node, folder: Path) -> None:
    """Send malformed requests over TLS, and plain text that fails the handshake."""
    context = tls.client_context_from_dir(str(folder / "eve"))
    with socket.create_connection(split_address(node.address), timeout=60) as plain, \
            context.wrap_socket(plain) as secure:
        secure.sendall(b"GET x\r\nUNPIN x\r\nGRANT 2\r\n{}\xff\xfe\r\n")
        with contextlib.suppress(OSError):
            while piece := secure.recv(65536):
                transcript.add("answers over TLS", piece)
    with socket.create_connection(split_address(node.address), timeout=60) as plain:
        plain.sendall(b"STATUS\r\n" * 100)
        with contextlib.suppress(OSError):
            transcript.add("the answer to a stranger", plain.recv(65536))


def tokens(transcript: Transcript, node: Node, folder: Path) -> list[str]:
    """Join with valid, altered, reused and mistyped invitations, recording output and files. Returns the tokens."""
    reusable, once = (str(node.json("invite", *args)[0]["token"]) for args in ([], ["--once"]))
    altered = reusable[:60] + ("a" if reusable[60] != "a" else "b") + reusable[61:]
    for number, (token, code) in enumerate((
        (once, 0), (once, 9), (altered, 9), (reusable, 0), (reusable[:-1], 9), (f"{reusable}{once}", 9),
        (f"{reusable} {once}", 9),
    )):
        config = folder / f"joining-{number}" / "node.ini"
        data_dir = config.parent / "data"
        assert transcript.run("join", "-c", str(config), "-o", f"node.data_dir={data_dir}", "-", typed=token) == code
        if code == 0:
            transcript.add(f"{config}", config.read_bytes())
            transcript.run("-c", str(config), "--print-config")
    assert transcript.run("join", reusable, once) == 2
    assert transcript.run("--token", reusable) == 2
    return [reusable, once, altered]


def reloads(node: Node) -> None:
    """Reload with a second secret, an invalid one, and a world-readable file. Then dump all greenlets."""
    path = Path(node.options["cluster.secret_file"])
    for text, mode, message in (
        (f"{OURS}\n{NEXT}\n", 0o600, "configuration reloaded"), (f"{OURS}\n{BAD}\n", 0o600, "invalid secret"),
        (f"{OURS}\n", 0o644, f"chmod 600 {path}"),
    ):
        path.write_text(text)
        path.chmod(mode)
        node.signal(signal.SIGHUP)
        wait_until(lambda message=message: message in node.log(), 20, message)
    node.dump()


def commands(transcript: Transcript, folder: Path) -> None:
    """Make `p2pfs-node` print and check valid and invalid configurations."""
    config = folder / "node.ini"
    for section in (
        f"secret = {OURS}", f"secret = {BAD}", f"secrte = {OURS}", f"secret {OURS}", f"secret: {OURS}",
        f"secret = {OURS}\nsecret_file = /nowhere", f"secret = {OURS}\nsecret = {NEXT}",
        f"secret_file = {OURS}", f"tls_key = {OURS}\ntls_cert = {config}\ntls_ca = {config}",
        f"secret = {OURS}\nreplicas = 0",
    ):
        config.write_text(f"[cluster]\n{section}\n")
        for mode, flag in ((0o600, "--print-config"), (0o644, "--check-config")):
            config.chmod(mode)
            transcript.run("-c", str(config), flag)
    config.write_text("")
    for override in (
        f"cluster.secret={OURS}", f"cluster.secret={BAD}", f"cluster.secrte={OURS}", f"cluster.secret:{OURS}",
        f"cluster.secret_file={OURS}",
        f"cluster.secret {OURS}", f"cluster-secret={OURS}", f"claster.secret={OURS}", f"secret={OURS}",
    ):
        transcript.run("-c", str(config), "-o", override, "--print-config")
    for variable, value in (
        ("P2PFS_CLUSTER_SECRET", OURS), ("P2PFS_CLUSTER_SECRET", BAD), ("P2PFS_CLUSTER_SECERT", OURS),
        ("P2PFS_CLUSTER_SECRET_FILE", OURS),
    ):
        transcript.run("-c", str(config), "--print-config", **{variable: value})
    transcript.run("--secret", OURS)
    for override in (f"cluster.secret={OURS}", f"cluster.secret:{OURS}", f"cluster.secret_file={OURS}"):
        transcript.run("init", "-c", str(folder / "new" / "node.ini"), "-o", override)
    assert transcript.run("init", "-c", str(folder / "new" / "node.ini"), "-o", f"node.data_dir={folder / 'new'}") == 0


def test_no_command_shows_a_secret(tmp_path: Path) -> None:
    transcript = Transcript()
    commands(transcript, tmp_path)
    made = (tmp_path / "new" / "secret").read_bytes().strip()
    assert transcript.leaks({"ours": OURS.encode(), "next": NEXT.encode(), "bad": BAD.encode(), "init's": made}) == []
    assert any(b"(set)" in text for _, text in transcript.texts)


def test_a_secret_is_never_shown(cluster: Cluster, tmp_path: Path) -> None:
    transcript, (node, other, outsider) = Transcript(), cluster
    wait_until(lambda: "another cluster" in outsider.log() or "certificate" in outsider.log(), 60, "strangers met")
    work(transcript, node, tmp_path)
    garbage(transcript, node, tmp_path)
    given = tokens(transcript, node, tmp_path)
    reloads(node)
    other.cli("cat", "nothing", check=False)
    for one in cluster:
        assert one.process is not None
        transcript.add(f"arguments of {one.name}", Path(f"/proc/{one.process.pid}/cmdline").read_bytes())
        one.stop()
        transcript.add(f"log of {one.name}", one.log())
    hidden = {"ours": OURS.encode(), "next": NEXT.encode(), "theirs": THEIRS.encode(), "bad": BAD.encode()}
    for one in cluster:
        hidden |= {f"{one.name} {name}": key_of(one.data_dir / name) for name in ("identity.pem", "client/key.pem")}
    hidden |= {f"a token from {token[50:]}": token[-60:].encode() for token in given}
    hidden["the client's key"] = key_of(tmp_path / "eve" / "key.pem")
    assert transcript.leaks(hidden) == []
    # Confirm that the test exercised what it should: the crash was logged with its state, and debug logging is on.
    assert "ZeroDivisionError" in node.log()
    assert "(set)" in node.log()
    assert any(json.loads(line)["level"] == "debug" for line in other.log().splitlines())


@pytest.mark.parametrize("name", ["identity.pem", "client/key.pem", "own-secret"])
def test_readable_key_file_prevents_startup(tmp_path: Path, name: str) -> None:
    node = Node(tmp_path, "node-a", {})
    node.start()
    node.stop()
    path = node.data_dir / name
    path.chmod(0o640)
    with pytest.raises(RuntimeError, match="did not become ready"):
        node.start()
    assert node.stop() == errors.ConfigError.exit_code
    command = node.log().splitlines()[-1].rpartition(": ")[2]
    assert command == f"chmod 600 {path}"
    subprocess.run(command.split(), check=True)
    try:
        node.start()
    finally:
        node.kill()


def with_own_authority(node: Node, folder: Path) -> Path:
    """Configure the node with files from an external CA, and return the path of its key."""
    files = issue_tls_files(folder)
    Path(files.key).chmod(0o600)
    del node.options["cluster.secret"]
    node.options |= dict(zip(("cluster.tls_ca", "cluster.tls_cert", "cluster.tls_key"), files.files, strict=True))
    return Path(files.key)


@pytest.mark.parametrize("name", ["secret_file", "identity.pem", "tls_key"])
def test_reload_with_a_readable_secret_is_refused(tmp_path: Path, name: str) -> None:
    """The old secret, connections and settings stay in force, and the command in the error fixes the problem."""
    cluster = Cluster(tmp_path, 1, cluster__replicas="1", cluster__write_quorum="1")
    with contextlib.closing(cluster):
        node = cluster[0]
        config = tmp_path / "node.ini"
        config.write_text("[cluster]\nwrite_quorum = 1\n[log]\nlevel = info\n")
        node.config = config
        if name == "tls_key":
            path = with_own_authority(node, tmp_path / "pki")
            folder = Path(issue_tls_files(tmp_path / "client", role="admin").key).parent
        else:
            secret = tmp_path / "secret"
            secret.write_text(OURS + "\n")
            secret.chmod(0o600)
            node.options |= {"cluster.secret": "", "cluster.secret_file": str(secret)}
            path = secret if name == "secret_file" else node.data_dir / name
            folder = node.data_dir / "client"
        node.start()
        (folder / "key.pem").chmod(0o600)
        before = (node.data_dir / "tls" / "ca.pem").read_bytes() if name != "tls_key" else b""
        with Client(node.address, tls_dir=folder) as client:
            assert len(client.peers()) == 1
            if name != "tls_key":
                secret.write_text(f"{NEXT}\n{OURS}\n")
            config.write_text("[log]\nlevel = debug\n")
            path.chmod(0o644)
            node.signal(signal.SIGHUP)
            wait_until(lambda: f"not reloaded, the old one stays: {path} holds" in node.log(), 60, "a refusal")
            (command,) = re.findall(r"chmod 600 .*", node.log())
            assert command == f"chmod 600 {path}"
            assert len(client.peers()) == 1
        with Client(node.address, tls_dir=folder) as client:
            assert len(client.peers()) == 1
            if name != "tls_key":
                assert (node.data_dir / "tls" / "ca.pem").read_bytes() == before
                client.grant("eve", tmp_path / "eve", role="read", expires_s=600)
                assert (tmp_path / "eve" / "ca.pem").read_bytes() == before, "it signs with the old secret only"
        assert " debug " not in node.log()
        subprocess.run(command.split(), check=True)
        node.signal(signal.SIGHUP)
        wait_until(lambda: "configuration reloaded" in node.log(), 60, "a reload")
        node.cli("cat", "nothing", check=False)
        wait_until(lambda: " debug " in node.log(), 60, "a line of the new level")
