"""GlusterFS: a replicated volume of two bricks, written through one mount and read through another. Needs root."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from devtools.competitors.base import Competitor, Features, NotInstalled, first_line, installed, until
from devtools.harness.processes import Cost

HOST = "127.0.0.2"
"""A loopback address, since GlusterFS refuses 127.0.0.1 for a brick. Bricks always connect to port 24007."""
LOGS = Path("/var/log/glusterfs/bricks")

CONFIG = """
volume management
    type mgmt/glusterd
    option working-directory {folder}/glusterd
    option run-directory {folder}/run
    option glusterd-sockfile {folder}/glusterd.socket
    option transport-type socket
    option transport.address-family inet
    option transport.socket.bind-address {host}
end-volume
"""


class GlusterFS(Competitor):
    """Replica 2 with default settings, on loopback."""

    name = "GlusterFS"
    does = Features("2", "no", "no", "no", "no")
    note = "cp to one mount, cp from another"
    debian = "glusterfs-server"

    @classmethod
    def version(cls) -> str:
        """Return the daemon's version."""
        found = first_line([installed("glusterd", cls.debian), "--version"]).split()[1]
        if os.geteuid() or not os.access("/dev/fuse", os.R_OK | os.W_OK):
            raise NotInstalled("(installed; it mounts by /dev/fuse as root) sudo make bench-peers")
        return found

    def start(self) -> None:
        """Start the daemon, create the volume and mount it twice."""
        for name in ("glusterd", "run", "brick-a", "brick-b", "mount-a", "mount-b"):
            (self.folder / name).mkdir()
        config, self._socket = self.folder / "glusterd.vol", self.folder / "glusterd.socket"
        config.write_text(CONFIG.format(host=HOST, folder=self.folder))
        self.daemon("glusterd", "--no-daemon", f"--volfile={config}",
                    f"--log-file={self.folder}/glusterd.log", f"--pid-file={self.folder}/glusterd.pid")
        until(lambda: self._gluster("pool", "list").returncode == 0, "glusterd answers")
        bricks = [f"{HOST}:{self.folder}/brick-{name}" for name in "ab"]
        self._gluster_checked("volume", "create", "bench", "replica", "2", *bricks, "force")
        self._gluster_checked("volume", "start", "bench", "force")
        self._mounts = [self.folder / f"mount-{name}" for name in "ab"]
        for mount in self._mounts:
            self.daemon("glusterfs", "--no-daemon", f"--volfile-server={HOST}", "--volfile-id=bench",
                        f"--log-file={mount}.log", str(mount))
        for mount in self._mounts:
            until(lambda mount=mount: _is_up(mount), "the volume is mounted")
        # Writes fail until both bricks are connected.
        until(lambda: _succeeds(lambda: (self._mounts[0] / "probe").write_bytes(b"probe")), "the volume takes files")

    def _gluster(self, *args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["gluster", "--mode=script", f"--glusterd-sock={self._socket}", *args],
                              check=False, capture_output=True, text=True, timeout=120)

    def _gluster_checked(self, *args: str) -> None:
        done = self._gluster(*args)
        if done.returncode:
            raise RuntimeError(f"gluster {' '.join(args)}: {done.stdout}{done.stderr}")

    def pids(self) -> list[int]:
        """Include the bricks, which are not children of the daemon, from their PID files."""
        bricks = [int(path.read_text()) for path in self.folder.glob("run/**/*.pid") if path.read_text().strip()]
        return sorted({*super().pids(), *bricks})

    def stop(self) -> None:
        """Unmount, then stop the bricks, which would otherwise outlive the daemon."""
        for mount in getattr(self, "_mounts", []):
            subprocess.run(["umount", "--lazy", str(mount)], check=False, capture_output=True)
        if hasattr(self, "_socket"):
            self._gluster("volume", "stop", "bench", "force")
        for log in LOGS.glob(str(self.folder).strip("/").replace("/", "-") + "*.log"):
            log.unlink()

    def store(self, source: Path) -> Cost:
        """Copy to the first mount."""
        return self.run("cp", "-r", str(source), str(self._mounts[0]))

    def fetch(self, source: Path, target: Path) -> Cost:
        """Copy from the second mount."""
        return self.run("cp", "-r", str(self._mounts[1] / source.name), str(target))

    download = store
    get = fetch


def _is_up(mount: Path) -> bool:
    """Return whether the mount works. Every access fails until the bricks are connected."""
    return _succeeds(lambda: os.listdir(mount)) and mount.is_mount()


def _succeeds(work: Callable[[], object]) -> bool:
    with contextlib.suppress(OSError):
        work()
        return True
    return False
