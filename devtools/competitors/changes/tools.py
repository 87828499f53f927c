"""The programs that are compared. Each has a server in one network namespace, and its client in another."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from devtools.competitors import programs
from devtools.harness.cluster import CLI, Cluster, wait_until
from devtools.harness.network import Network

SERVER, CLIENT = 0, 1
RSYNC_PORT, RESTIC_PORT = 8730, 8731


class Transfer(NamedTuple):
    """A command that brings one side up to date."""

    title: str
    command: list[str]
    server_pid: int
    copy: Path | None = None
    """The directory that equals the source afterwards, if there is one."""


@contextlib.contextmanager
def transfers(network: Network, source: Path, folder: Path) -> Iterator[list[Transfer]]:
    """Start the servers. The transfers must run in order, since a download follows its upload."""
    with _p2pfs(network, source, folder) as ours, _rsync(network, source, folder) as rsync, \
            _restic(network, source, folder) as restic:
        yield [*ours, *rsync, restic]


@contextlib.contextmanager
def _p2pfs(network: Network, source: Path, folder: Path) -> Iterator[list[Transfer]]:
    address, copy = f"{network.ip(SERVER)}:4801", folder / "p2pfs-copy"
    cluster = Cluster(folder, 1, node__listen=address, cluster__replicas="1", cluster__write_quorum="1")
    (node := cluster[0]).prefix = network.inside(SERVER)
    with cluster:
        assert node.process is not None
        node.cli("grant", "--role=store", f"--output={folder / 'tls'}", "bench")
        cli = ["env", f"XDG_CACHE_HOME={folder / 'cache'}", sys.executable, str(CLI), f"--node={address}",
               f"--tls-dir={folder / 'tls'}"]
        yield [
            Transfer("store", [*cli, "store", "--name=bench", str(source)], node.process.pid),
            Transfer("get", [*cli, "get", "--update", "--delete", f"--output={copy}", "bench"], node.process.pid, copy),
        ]


@contextlib.contextmanager
def _rsync(network: Network, source: Path, folder: Path) -> Iterator[list[Transfer]]:
    rsync, config, copy = programs.find("rsync"), folder / "rsyncd.conf", folder / "rsync-copy"
    (stored := folder / "rsync").mkdir()
    config.write_text(f"reverse lookup = no\n[bench]\npath = {stored}\nread only = no\nuid = 0\ngid = 0\n")
    url = f"rsync://{network.ip(SERVER)}:{RSYNC_PORT}/bench/"
    with _server(network, [rsync, "--daemon", "--no-detach", f"--config={config}", f"--port={RSYNC_PORT}"]) as pid:
        wait_until(lambda: _succeeds(network, [rsync, url]), 30, "rsync listens")
        yield [
            Transfer("rsync up", [rsync, "-a", "--delete", f"{source}/", url], pid, stored),
            Transfer("rsync down", [rsync, "-a", "--delete", url, f"{copy}/"], pid, copy),
        ]


@contextlib.contextmanager
def _restic(network: Network, source: Path, folder: Path) -> Iterator[Transfer]:
    address = f"{network.ip(SERVER)}:{RESTIC_PORT}"
    restic = ["env", "RESTIC_PASSWORD=bench", programs.find("restic"), f"--repo=rest:http://{address}/",
              f"--cache-dir={folder / 'restic-cache'}", "--quiet"]
    serve = [programs.find("rclone"), "--config=", "serve", "restic", f"--addr={address}", str(folder / "restic")]
    with _server(network, serve) as pid:
        wait_until(lambda: _succeeds(network, [*restic, "init"]), 60, "the repository is made")
        yield Transfer("restic", [*restic, "backup", str(source)], pid)


@contextlib.contextmanager
def _server(network: Network, command: list[str]) -> Iterator[int]:
    quiet = subprocess.DEVNULL
    with subprocess.Popen([*network.inside(SERVER), *command], stdin=quiet, stdout=quiet, stderr=quiet) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def _succeeds(network: Network, command: list[str]) -> bool:
    return not subprocess.run([*network.inside(CLIENT), *command], capture_output=True, check=False).returncode
