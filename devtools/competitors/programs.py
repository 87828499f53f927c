"""Finds and installs the programs that the comparison and `make check` run."""

import shutil
import subprocess
import venv
from collections.abc import Collection

from devtools.harness.cluster import ROOT

ENVIRONMENTS = ROOT / ".peers"
"""Holds one environment per package."""
CONDA_PACKAGES = {
    "caddy": "caddy", "docker-compose": "docker-compose", "garage": "garage", "helm": "kubernetes-helm",
    "mc": "minio-client", "minio": "minio-server", "node": "nodejs", "npm": "nodejs", "rclone": "rclone",
    "s5cmd": "s5cmd", "tofu": "opentofu", "weed": "seaweedfs", "etcd": "etcd", "geckodriver": "geckodriver",
    "kube-apiserver": "kubernetes-server", "kube-controller-manager": "kubernetes-server",
}
"""The conda-forge package of each program. Other programs are in Debian packages of their own name."""
PYPI_PACKAGES = {"aws": "awscli"}


class NotInstalled(Exception):
    """A program is not installed; the message is the command that installs it."""


def find(program: str) -> str:
    """Return the path of a program in its environment, or else on PATH. Raises `NotInstalled`."""
    if program in PYPI_PACKAGES:
        return environment(PYPI_PACKAGES[program], program)
    package = CONDA_PACKAGES.get(program)
    path = shutil.which(program, path=ENVIRONMENTS / (package or program) / "bin") or shutil.which(program)
    if path is None:
        raise NotInstalled(" ".join(_conda_command(package)) if package else f"apt-get install {program}")
    return path


def install(programs: Collection[str]) -> None:
    """Install those of the programs that are missing and not Debian's. Raises `NotInstalled` without micromamba."""
    for program, package in PYPI_PACKAGES.items():
        if program in programs and not (ENVIRONMENTS / package / "bin" / program).exists():
            venv.create(ENVIRONMENTS / package, with_pip=True)
            subprocess.run([ENVIRONMENTS / package / "bin/pip", "install", "--quiet", package], check=True)
    for program in sorted(CONDA_PACKAGES.keys() & programs):
        try:
            find(program)
        except NotInstalled:
            if shutil.which("micromamba") is None:
                raise
            subprocess.run(_conda_command(CONDA_PACKAGES[program]), check=True)


def _conda_command(package: str) -> list[str]:
    return ["micromamba", "create", "-qy", "-c", "conda-forge", "-p", str(ENVIRONMENTS / package), package]


def environment(package: str, program: str) -> str:
    """Return the path of a program from a PyPI package. Raises `NotInstalled`."""
    path = ENVIRONMENTS / package / "bin" / program
    if not path.exists():
        folder = f"{ENVIRONMENTS.name}/{package}"
        raise NotInstalled(f".venv/bin/python -m venv {folder} && {folder}/bin/pip install {package}")
    return str(path)


def output(program: str, *arguments: str) -> str:
    """Return what a program prints. Raises `NotInstalled`, or RuntimeError if it fails."""
    done = subprocess.run([find(program), *arguments], capture_output=True, text=True, check=False, timeout=3600)
    if done.returncode:
        raise RuntimeError(f"{program} exited {done.returncode}: {done.stderr.strip()[-1000:]}")
    return done.stdout
