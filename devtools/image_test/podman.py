"""Runs the image with real Podman."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from devtools.image_test.specs import Spec, output

LIMITS = "--ulimit=nofile=16384", "--ulimit=nproc=4096"
"""Podman's defaults can exceed the limits of a machine that is itself a container."""


class PodmanContainer:
    """A container whose S3 port is published on loopback. Its store is in `folder`, apart from the machine's."""

    host = "127.0.0.1"

    def __init__(self, folder: Path, spec: Spec) -> None:
        self.spec, self.log = spec, folder / f"{spec.name}.log"
        self._program = [
            "podman", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none",
            *(f"--{it}={folder / it}" for it in ("root", "runroot", "tmpdir", "network-config-dir")),
        ]

    def podman(self, *arguments: object) -> str:
        """Run a command that must succeed, and return its output."""
        return output(*self._program, *arguments).strip()

    def start(self) -> None:
        """Create the container anew, on the same volumes."""
        spec = self.spec
        self.podman(
            "run", "--detach", "--replace", "--pull=never", f"--name={spec.name}", "--read-only", "--cap-drop=all",
            "--security-opt=no-new-privileges", f"--publish={self.host}:4881:4881", *LIMITS,
            "--log-driver=k8s-file", f"--log-opt=path={self.log}",
            *(f"--env={name}={value}" for name, value in spec.environment.items()),
            *(f"--volume={name}:{path}" for path, name in spec.volumes.items()),
            self.podman("images", "--quiet"), *spec.command,
        )

    def is_healthy(self) -> bool:
        """Run the checks of the description, and that of the image."""
        checks = *(["exec", self.spec.name, *it] for it in self.spec.checks), ["healthcheck", "run", self.spec.name]
        return all(
            subprocess.run([*self._program, *it], capture_output=True, timeout=120, check=False).returncode == 0
            for it in checks
        )

    def stop(self) -> int:
        """Stop the container, and return its exit code."""
        self.podman("stop", f"--time={self.spec.grace_s:.0f}", self.spec.name)
        return int(self.podman("container", "inspect", "--format={{.State.ExitCode}}", self.spec.name))


@contextlib.contextmanager
def loaded(archive: str, folder: Path, spec: Spec) -> Iterator[PodmanContainer]:
    """Load an image, and yield a container that has yet to start."""
    container = PodmanContainer(folder, spec)
    try:
        container.podman("load", "--quiet", f"--input={archive}")
        yield container
    finally:
        container.podman("rm", "--force", "--ignore", "--time=0", spec.name)
        for mount in filter(os.path.ismount, folder.glob("root/*")):
            output("umount", "--lazy", mount)
