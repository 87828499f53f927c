"""Implements `p2pfs-node install`, which adds the service, man pages, completions and commands to the system."""

from __future__ import annotations

import functools
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import docopt

from p2pfs import errors
from p2pfs.setup import service_user, system_files
from p2pfs.setup.service_user import CONFIG_DIR, DATA_DIR, KEYS_FOLDER, UNIT, USER
from p2pfs.store.datadir import disk_errors

USAGE = """\
p2pfs-node install: install the service, man pages and shell completion, and put both commands on the
PATH. Existing files are replaced.

Usage:
  p2pfs-node install [--user] [--dry-run] [--remove]

Options:
  --user     install in your home directory; the default is system-wide, which requires root
  --dry-run  only print what would be done
  --remove   uninstall, and stop the service; configuration and data stay
  -h --help  this text
"""
COMMAND_TIMEOUT_S = 60.0
REMOVAL_NOTES = {
    False: f"The user {USER}, {CONFIG_DIR} and {DATA_DIR} stay: they hold the node's data and keys.",
    True: "Configuration and data stay.",
}
NEXT_STEPS = {
    False: f"""
For a single machine, name the mount points of its disks:
  p2pfs-node setup /mnt/a /mnt/b
If they hold a node whose system disk was lost:
  p2pfs-node restore /mnt/a /mnt/b
For a cluster, create the node, and start it:
  p2pfs-node init -c {CONFIG_DIR}/node.ini --listen=HOST:4801       or: join -c {CONFIG_DIR}/node.ini
  systemctl enable --now {UNIT}
To give a user access: usermod --append --groups {USER} NAME""",
    True: f"""
Create the node, and start it:
  p2pfs-node init -c ~/.config/p2pfs/node.ini       or: join -c ~/.config/p2pfs/node.ini
  systemctl --user enable --now {UNIT}
It stops when you log out, unless you run: loginctl enable-linger""",
}


def install(argv: list[str]) -> Iterator[str]:
    """Run `install` with these arguments. Yield a line for each step, and then what to do next.

    Raises UsageError, Refused, NoSpace.
    """
    if {"-h", "--help"} & set(argv):
        yield USAGE.rstrip()
        return
    try:
        options = docopt.docopt(USAGE, ["install", *argv])
    except docopt.DocoptExit as error:
        raise errors.UsageError(f"invalid arguments\n{error.usage.strip()}") from None
    per_user, dry_run = options["--user"], options["--dry-run"]
    if os.geteuid() != 0 and not per_user and not dry_run:
        raise errors.Refused("this requires root; --user installs it for you alone")
    for step in (_removal if options["--remove"] else installation)(per_user):
        yield step.description
        if not dry_run:
            step.action()
    yield REMOVAL_NOTES[per_user] if options["--remove"] else NEXT_STEPS[per_user]


class InstallStep(NamedTuple):
    """An installation step and its description."""

    description: str
    action: Callable[[], None]


def _files(per_user: bool) -> dict[Path, bytes | Path]:
    return system_files.files(Path(os.path.realpath(sys.argv[0])).parent, per_user)


def installation(per_user: bool) -> Iterator[InstallStep]:
    """Yield the steps that install the service. Raises Refused if it could not run this program."""
    files = _files(per_user)
    if not per_user:
        system_files.check_python_visible()
    for target, source in files.items():
        description = f"{target} -> {source}" if isinstance(source, Path) else str(target)
        yield InstallStep(description, functools.partial(_write, target, source))
    if not per_user:
        if not service_user.has_user():
            shell = "/usr/sbin/nologin"
            yield command_step("useradd", "--system", "--user-group", "--home-dir", DATA_DIR, "--shell", shell, USER)
        for folder, mode in ((CONFIG_DIR, "0750"), (f"{CONFIG_DIR}/{KEYS_FOLDER}", "0700"), (DATA_DIR, "0700")):
            yield command_step("install", "-d", "-o", USER, "-g", USER, "-m", mode, folder)
    yield from _systemctl(per_user, "daemon-reload")


def _removal(per_user: bool) -> Iterator[InstallStep]:
    present = [target for target in _files(per_user) if os.path.lexists(target)]
    if any(target.suffix == ".service" for target in present):
        yield from _systemctl(per_user, "disable", "--now", UNIT)
    for target in present:
        yield InstallStep(f"rm {target}", target.unlink)
    yield from _systemctl(per_user, "daemon-reload")


def _write(target: Path, source: bytes | Path) -> None:
    with disk_errors(f"cannot write {target}"):
        target.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
        target.unlink(missing_ok=True)
        if isinstance(source, Path):
            target.symlink_to(source)
        else:
            target.write_bytes(source)
            target.chmod(0o644)


def _systemctl(per_user: bool, *args: str) -> Iterator[InstallStep]:
    """Yield a systemctl step, if systemd is running."""
    if service_user.has_systemd():
        yield command_step("systemctl", *["--user"] * per_user, *args)


def command_step(*args: str, timeout_s: float = COMMAND_TIMEOUT_S) -> InstallStep:
    """Return the step that runs a program, and raises Refused with its message if it fails."""
    def run() -> None:
        try:
            subprocess.run(args, check=True, capture_output=True, text=True, timeout=timeout_s)  # noqa: S603 - no shell
        except (OSError, subprocess.SubprocessError) as error:
            stderr = getattr(error, "stderr", "") or str(error)
            raise errors.Refused(f"{shlex.join(args)}: {stderr.strip()}") from None

    return InstallStep(shlex.join(args), run)
