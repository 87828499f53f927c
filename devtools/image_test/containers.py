"""Runs the image's file system in namespaces, as an engine would: read-only, as its user, and without capabilities."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from devtools.harness.cluster import wait_until
from devtools.image_test.specs import POD_IP, Projection, Spec, output

SUBNET = "10.48.0"
SUBNET_6 = "fd48::"
PREPARE = """
read -r _  # until the network is there
root=$1 hosts=$2; hostname "$3"; shift 3
mount --bind -o ro "$root" "$root"
mount --bind -o ro "$hosts" "$root/etc/hosts"
mount -t proc proc "$root/proc"
mount -t tmpfs tmpfs "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero urandom; do cp -a /dev/$device "$root/dev/"; done
while test "$1" != --; do mount --bind -o "$3" "$1" "$root$2"; shift 3; done; shift
exec chroot "$root" "$@" < /dev/null
"""


class Image(NamedTuple):
    """An unpacked image."""

    root: Path
    config: dict[str, Any]
    """The configuration in the OCI archive, with the history."""
    health_check: list[str]
    """From the archive in Docker's format."""
    docker_archive: str


@contextlib.contextmanager
def unpacked(archive: str) -> Iterator[Image]:
    """Mount the file system of an OCI archive. The archive in Docker's format must be beside it."""
    docker_archive = archive.replace(".oci.", ".docker.")
    with tarfile.open(docker_archive) as tar:
        docker = json.load(tar.extractfile(json.load(tar.extractfile("manifest.json"))[0]["Config"]))
    with tempfile.TemporaryDirectory() as store:  # not buildah's own, so that all files come from the archive
        buildah = "buildah", f"--root={store}/root", f"--runroot={store}/run"
        name = output(*buildah, "from", "--quiet", f"oci-archive:{archive}").strip()
        try:
            config = json.loads(output(*buildah, "inspect", name))["OCIv1"]
            root = Path(output(*buildah, "mount", name).strip())
            yield Image(root, config, docker["config"]["Healthcheck"]["Test"][1:], docker_archive)
        finally:
            output(*buildah, "rm", name)
            for mount in filter(os.path.ismount, Path(store).glob("root/*")):
                output("umount", mount)


class Engine:
    """Volumes, names and a bridge for containers. The calling process must have a network namespace of its own."""

    _numbers = itertools.count(2)

    def __init__(self, image: Image, folder: Path) -> None:
        self.image, self.folder = image, folder
        self.running: list[Container] = []
        self.is_ipv6 = False
        """Whether new containers get an IPv6 address instead of an IPv4 one."""
        self.hosts = folder / "hosts"
        self.write_hosts()

    @staticmethod
    def make_bridge() -> None:
        """Create the network, once in a process."""
        output("ip", "-batch", "-", input=(
            "link add hub address 02:48:00:00:00:01 up type bridge\n"
            f"address add {SUBNET}.1/24 dev hub\naddress add {SUBNET_6}1/64 dev hub nodad\n"
        ))

    def write_hosts(self) -> None:
        """Only running containers have a name, as in an engine's DNS."""
        self.hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{it.ip} {it.spec.name}\n" for it in self.running))

    def start(self, *specs: Spec) -> list[Container]:
        """Start containers at once, each at an address that none had before."""
        for spec in specs:
            for path, name in spec.volumes.items():
                self._prepare_volume(self.folder / name, path, spec.fs_group)
            for path, projection in spec.projections.items():
                Path(f"{self.image.root}{path}").mkdir(parents=True, exist_ok=True)
                self.project(spec, path, projection)
            for command in spec.init_commands:
                init = Container(self, spec, command, next(self._numbers))
                init.release()
                assert init.wait() == 0, f"{command} failed"
        containers = [Container(self, spec, spec.command, next(self._numbers)) for spec in specs]
        for container in containers:
            container.release()
        return containers

    def project(self, spec: Spec, path: str, projection: Projection) -> None:
        """Write or update a volume as a kubelet does: all files change at once, behind the link `..data`."""
        volume = self.folder / f"{spec.name}{path}"
        volume.mkdir(parents=True, exist_ok=True)
        data = Path(tempfile.mkdtemp(prefix="..", dir=volume))
        data.chmod(0o755)
        for name, text in projection.files.items():
            (data / name).write_text(text)
            (data / name).chmod(projection.mode | 0o440)
            os.chown(data / name, 0, spec.fs_group)
            if not (volume / name).is_symlink():
                (volume / name).symlink_to(f"..data/{name}")
        (volume / "..new").symlink_to(data.name)
        (volume / "..new").replace(volume / "..data")

    def _prepare_volume(self, volume: Path, path: str, fs_group: int | None) -> None:
        if fs_group is not None:  # as a storage driver that ignores fsGroupChangePolicy does at every start
            (volume / "lost+found").mkdir(parents=True, exist_ok=True)
            output("chgrp", "-R", fs_group, volume)
            output("chmod", "-R", "g+rwX", volume)
            output("find", volume, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")
        elif not volume.exists():
            output("cp", "-a", f"{self.image.root}{path}", volume)

    def close(self) -> None:
        """Kill what still runs."""
        for container in list(self.running):
            container.stop(signal.SIGKILL)


class Container:
    """A container whose command starts with `release`."""

    def __init__(self, engine: Engine, spec: Spec, command: list[str], number: int) -> None:
        self.engine, self.spec = engine, spec
        self.ip = f"{SUBNET_6}{number}" if engine.is_ipv6 else f"{SUBNET}.{number}"
        self.host = f"[{self.ip}]" if engine.is_ipv6 else self.ip
        self.log = engine.folder / f"{spec.name}.log"
        config = engine.image.config["config"]
        uid, gid = (spec.user or config["User"]).split(":")
        self._as_user = [
            "setpriv", f"--reuid={uid}", f"--regid={gid}", f"--groups={spec.fs_group or gid}", "--no-new-privs",
            "--bounding-set=-all", "env", "-i", *config["Env"], *map("=".join, spec.environment.items()),
        ]
        mounts = [it for path, name in spec.volumes.items() for it in (engine.folder / name, path, "rw")]
        mounts += [it for path in spec.projections for it in (engine.folder / f"{spec.name}{path}", path, "ro")]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                ["unshare", "--mount", "--net", "--pid", "--uts", "--ipc", "--fork", "sh", "-ec", PREPARE, "sh",
                 engine.image.root, engine.hosts, spec.name.partition(".")[0], *mounts, "--", *self._as_user,
                 *config["Entrypoint"], *(command or config["Cmd"])],
                stdin=subprocess.PIPE, stdout=log, stderr=log,
            )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        self.pid = int(wait_until(children.read_text, 30, "the container has a first process"))
        """Of its PID 1, seen from outside."""
        engine.running.append(self)
        output("ip", "link", "add", f"veth{number}", "up", "master", "hub", "type", "veth", "peer", "name", "eth0",
               "netns", self.pid)
        address = f"{self.ip}/64 nodad" if engine.is_ipv6 else f"{self.ip}/24"
        output("nsenter", f"--target={self.pid}", "--net", "ip", "-batch", "-",
               input=f"link set lo up\nlink set eth0 up\naddress add {address} dev eth0\n")
        engine.write_hosts()

    def release(self) -> None:
        """Let the command start, and wait for the entry point, so that a signal reaches it."""
        self._process.stdin.write(b"\n")
        self._process.stdin.close()
        wait_until(self._has_started, 30, "the entry point runs")

    def _has_started(self) -> bool:
        with contextlib.suppress(OSError):
            name, task = self.engine.image.config["config"]["Entrypoint"][0], Path(f"/proc/{self.pid}/task/{self.pid}")
            # PID 1 ignores signals until it has prepared for them, which tini does before it starts its child.
            return (task / "comm").read_text().strip() == name and bool((task / "children").read_text())
        return self._process.poll() is not None

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command inside, as `docker exec` does."""
        assert self._process.poll() is None, f"{self.spec.name} has ended with {self._process.returncode}"
        return subprocess.run(
            ["nsenter", f"--target={self.pid}", "--mount", "--net", "--pid", "--uts", "--ipc", "--root", "--wd",
             *self._as_user, *command],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False,
        )

    def is_healthy(self) -> bool:
        """Run the checks of the description, and that of the image."""
        checks = [[word.replace(POD_IP, self.host) for word in it] for it in self.spec.checks]
        return all(self.run(*it).returncode == 0 for it in (*checks, self.engine.image.health_check))

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Send a signal to PID 1, and return the exit code."""
        if self._process.poll() is None:
            os.kill(self.pid, number)
        return self.wait()

    def wait(self) -> int:
        """Return the exit code. Raises if that takes so long that an engine would kill the container."""
        code = self._process.wait(self.spec.grace_s)
        self.engine.running.remove(self)
        self.engine.write_hosts()
        return code
