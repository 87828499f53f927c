"""Debian containers booted with systemd on an isolated network, standing in for users' machines. Needs root."""

import os
import platform
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from devtools.dependencies import read_requirements
from devtools.harness.cluster import ROOT, wait_until
from devtools.harness.lifecycle import Started
from devtools.harness.network import Network
from devtools.harness.processes import process_tree

IMAGE = ROOT / ".debian-manual"
DEBIAN = ("systemd-sysv,dbus,libpam-systemd,dbus-user-session,iproute2,python3-venv,ca-certificates,gcc,curl,jq,"
          "sqlite3,libc6-dev,libssl-dev,b3sum,openssl,openssh-server,rclone,fuse3,prometheus,restic,haproxy")
PYTHON = "/opt/python"
"""A copy of this Python on the machines, for the wheel. The tools and the manual's scripts run with Debian's."""
TOOLS = ("awscli", "botocore", "ipfsspec")
"""Installed with pip in their own environment, because Debian's aws is too old to read its endpoint from a variable."""
PROFILE = """
export PATH=/usr/local/bin:/opt/tools/bin:/usr/bin:/usr/sbin:/opt/python/bin LANG=C.UTF-8 XDG_RUNTIME_DIR=/run/user/$UID
export PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels AWS_EC2_METADATA_DISABLED=true
export AWS_ENDPOINT_URL=http://127.0.0.1:1  # where a page forgets it, aws fails and does not look for Amazon
curl() { command curl --fail --silent --show-error "$@"; }
cd; touch .variables; . ./.variables
set -e -o pipefail
"""
COMMAND_S = 300


class ManualNetwork(Network):
    """A network with the addresses used in the manual."""

    @staticmethod
    def ip(number: int) -> str:
        """The address of a machine."""
        return f"10.0.0.{number + 1}"


def make_image() -> None:
    """Build the machines' base image, unless it is current. It contains everything that they would download."""
    stamp, requirements = IMAGE / "made", "\n".join([DEBIAN, sys.version, *TOOLS, *read_requirements()])
    if stamp.exists() and stamp.read_text() == requirements:
        return
    for command in (
        ["rm", "-rf", IMAGE],
        ["debootstrap", "--variant=minbase", f"--include={DEBIAN}",
         platform.freedesktop_os_release()["VERSION_CODENAME"], IMAGE],
        [sys.executable, "-m", "devtools.copy_python", f"{IMAGE}{PYTHON}", PYTHON],
        [sys.executable, "-m", "pip", "wheel", f"--wheel-dir={IMAGE}/wheels", f"{ROOT}[s3]", "setuptools"],
        [sys.executable, "-m", "pip", "--python=/usr/bin/python3", "download", f"--dest={IMAGE}/wheels", "tink",
         *TOOLS],
        ["chroot", IMAGE, "/usr/bin/python3", "-m", "venv", "/opt/tools"],
        ["chroot", IMAGE, "/opt/tools/bin/pip", "install", "--no-index", "--find-links=/wheels", *TOOLS],
        ["chroot", IMAGE, "systemctl", "disable", "prometheus"],
        ["npm", "install", f"--prefix={IMAGE}/opt/tools", "node@26", "npm@12", "ipfs-car"],
    ):
        subprocess.run(list(map(str, command)), check=True, stdout=subprocess.DEVNULL)
    stamp.write_text(requirements)


class Machine(Started):
    """One container. Root's home directory holds a checkout and the Debian package."""

    def __init__(self, folder: Path, network: ManualNetwork, number: int, package: Path) -> None:
        self.name, self.ip = f"node-{chr(ord('a') + number)}", network.ip(number)
        self.disk = folder / self.name
        self._network, self._package = network.names[number], package
        self._booted: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Create the machine's disk and boot it."""
        subprocess.run(["cp", "-a", IMAGE, self.disk], check=True)
        copy = 'git ls-files -coz --exclude-standard | xargs -0 cp --parents -t "$0"; cp "$1" "$0"'
        subprocess.run(["sh", "-ec", copy, self.disk / "root", self._package], cwd=ROOT, check=True)
        (self.disk / "etc/hostname").write_text(self.name)
        (self.disk / "etc/machine-id").write_text(os.urandom(16).hex())
        (self.disk / "etc/resolv.conf").write_text("")
        self.boot()

    def reinstall(self) -> None:
        """Start over with a new system."""
        self.close()
        shutil.rmtree(self.disk)
        self.start()

    def boot(self) -> None:
        """Boot the machine and wait until its services have started."""
        command = ["systemd-nspawn", "--quiet", "--register=no", "--console=pipe", "--boot",
                   f"--network-namespace-path=/run/netns/{self._network}", f"--directory={self.disk}"]
        if Path("/run/systemd/system").is_dir():
            command.append("--property=DeviceAllow=/dev/fuse rwm")
        else:  # the host has no systemd to create a cgroup
            mounts = map(str.split, Path("/proc/mounts").read_text().splitlines())
            cgroup = Path(next(mount[1] for mount in mounts if mount[2] == "cgroup2"), self._network)
            cgroup.mkdir()
            command = ["sh", "-c", 'echo $$ > "$0/cgroup.procs"; exec "$@"', str(cgroup),
                       "env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1", *command, "--keep-unit"]
        with self.disk.with_suffix(".log").open("ab") as log:
            self._booted = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until(self._init, 60, f"{self.name} boots")
        self.until("systemctl is-active multi-user.target")
        self.root("test -e /dev/fuse || mknod -m 666 /dev/fuse c 10 229")  # as udev does on a real machine

    def close(self) -> None:
        """Shut the machine down."""
        if self._booted:
            self._booted.terminate()
            self._booted.wait(COMMAND_S)
            self._booted = None
        subprocess.run(["find", "/sys/fs/cgroup", "-depth", "-type", "d", "-regex", rf".*/{self._network}\(/.*\)?",
                        "-delete"], check=False)

    def root(self, script: str) -> str:
        """Run a script as root and return its output. Raises RuntimeError if any command fails."""
        return self._run_checked("root", script)

    def alice(self, script: str) -> str:
        """Like `root`, but as an ordinary user."""
        return self._run_checked("alice", script)

    def until(self, script: str, seconds: float = 90) -> None:
        """Run a script as root repeatedly until it succeeds."""
        retried = f"({script}) || {{ sleep 1; false; }}"
        try:
            wait_until(lambda: self._run("root", retried).returncode == 0, seconds, script)
        except TimeoutError as error:
            journals = "journalctl -u p2pfs-node -n 40; journalctl _UID=$(id -u alice) -n 40"
            state = self._run("root", f"p2pfs-cli status; p2pfs-cli peers; {journals}")
            error.add_note(state.stdout)
            raise

    def export(self, **variables: str) -> None:
        """Set environment variables for all later commands of alice."""
        with (self.disk / "home/alice/.variables").open("a") as file:
            file.writelines(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())

    def configure(self, section: str, key: str, value: str) -> None:
        """Edit a line of the node's configuration."""
        self.root(rf"sed -i -E '/^\[{section}\]/,/^\[/ s|^(# ?)?{key} =.*|{key} = {value}|' /etc/p2pfs/node.ini")

    def _run_checked(self, user: str, script: str) -> str:
        print(f"{user}@{self.name}$ {script.splitlines()[0][:100]}", flush=True)
        done = self._run(user, script)
        if done.returncode:
            raise RuntimeError(f"{script}\n{done.stdout[-2000:]}{done.stderr[-2000:]}exit code {done.returncode}")
        return done.stdout.strip()

    def _run(self, user: str, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["nsenter", "--all", f"--target={self._init()}", "setpriv", f"--reuid={user}", f"--regid={user}",
             "--init-groups", "--reset-env", "bash", "-c", PROFILE + script],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False, timeout=COMMAND_S)

    def _init(self) -> int | None:
        """Return the PID of the container's init once it has children. Commands must never enter a host process."""
        children = process_tree(self._booted.pid)[1:] if self._booted else []
        is_booted = len(children) > 2 and Path(f"/proc/{children[0]}/root").samefile(self.disk)
        return children[0] if is_booted else None


def settle(*machines: Machine) -> None:
    """Wait until exactly these machines are alive and each reports that it is healthy."""
    for machine in machines:
        machine.until(f"test $(p2pfs-cli peers | grep -c ' alive ') = {len(machines)} && p2pfs-cli status")
