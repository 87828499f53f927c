"""The tools under comparison: p2pfs with a given chunker, restic and borg. Each reports its disk usage and time."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Protocol, Self

from devtools.dedup.series import Unavailable
from devtools.harness.cluster import CLI, Cluster


class RunCost(NamedTuple):
    """The cost of one command."""

    seconds: float
    cpu_s: float
    """User and system time of all processes involved."""


class DiskUsage(NamedTuple):
    """The total size and number of the files in a directory."""

    bytes: int
    files: int


class Tool(Protocol):
    """A context manager that stores successive versions in its own directory."""

    def __enter__(self) -> Self:
        """Set up the tool before the first version."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop any running processes."""

    def backup(self, path: Path) -> RunCost:
        """Store a file or directory, without compression."""

    def disk_usage(self) -> DiskUsage:
        """Return the tool's disk usage, including its metadata."""


def run(command: list[str], environment: dict[str, str] | None = None) -> RunCost:
    """Run a command and return its cost. Raises RuntimeError with its stderr if it fails."""
    begin = time.monotonic()
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env={**os.environ, **(environment or {})}
    ) as process:
        assert process.stderr is not None
        stderr = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)} exited {process.returncode}: {stderr.decode(errors='replace')[-500:]}")
    return RunCost(time.monotonic() - begin, usage.ru_utime + usage.ru_stime)


def disk_usage_of(folder: Path) -> DiskUsage:
    """Return the apparent size and number of the files below a directory."""
    sizes = [path.stat().st_size for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]
    return DiskUsage(sum(sizes), len(sizes))


class P2pfs:
    """One node, with a chunker."""

    def __init__(self, folder: Path, chunker: str) -> None:
        self._cluster = Cluster(folder, 1)
        self._chunker = chunker

    def __enter__(self) -> Self:
        self._cluster.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cluster.close()

    def backup(self, path: Path) -> RunCost:
        """Run an ordinary store, which hashes, syncs and pins."""
        node = self._cluster[0]
        before = node.cpu_s()
        cost = run([sys.executable, str(CLI), f"--node={node.control}", "-q", "store",
                    f"--chunker={self._chunker}", str(path)])
        return RunCost(cost.seconds, cost.cpu_s + node.cpu_s() - before)

    def disk_usage(self) -> DiskUsage:
        """Return the usage of the data directory, with blocks and catalog."""
        return disk_usage_of(self._cluster[0].data_dir)


class _Repository:
    """A backup program with a repository and no daemon."""

    program = ""
    package = ""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._repository = folder / "repository"

    def __enter__(self) -> Self:
        if shutil.which(self.program) is None:
            raise Unavailable(f"no {self.program} here: apt-get install {self.package}")
        self._folder.mkdir()
        self._initialise()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass

    def _initialise(self) -> None:
        raise NotImplementedError

    def disk_usage(self) -> DiskUsage:
        """Return the usage of the whole repository."""
        return disk_usage_of(self._repository)


class Restic(_Repository):
    """restic at its defaults (it always encrypts), without compression."""

    program = package = "restic"

    def _initialise(self) -> None:
        self._run("init")

    def backup(self, path: Path) -> RunCost:
        """Create a snapshot."""
        return self._run("backup", "--compression=off", str(path))

    def _run(self, *args: str) -> RunCost:
        environment = {"RESTIC_PASSWORD": "bench", "RESTIC_CACHE_DIR": str(self._folder / "cache")}
        return run(["restic", "--quiet", f"--repo={self._repository}", *args], environment)


class Borg(_Repository):
    """borg at its defaults, without encryption and compression."""

    program = "borg"
    package = "borgbackup"

    def _initialise(self) -> None:
        self._run("init", "--encryption=none", str(self._repository))

    def backup(self, path: Path) -> RunCost:
        """Create an archive."""
        return self._run("create", "--compression=none", f"{self._repository}::{path.name}", str(path))

    def _run(self, *args: str) -> RunCost:
        environment = {"BORG_BASE_DIR": str(self._folder / "base"), "BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK": "yes"}
        return run(["borg", *args], environment)


def tools(names: list[str], folder: Path) -> dict[str, Tool]:
    """Return the tools by name: `restic`, `borg` or a p2pfs chunker."""
    others: dict[str, type[_Repository]] = {"restic": Restic, "borg": Borg}
    return {
        name: others[name](folder / name) if name in others else P2pfs(folder / name, name)  # type: ignore[misc]
        for name in names
    }
