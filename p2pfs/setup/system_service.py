"""The machine's service: `p2pfs-node install`, and how `setup` and `restore` start and stop it.

`install` adds the service, man pages, completions and commands to the system. Systemd is optional.
"""

import functools
import importlib.metadata
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import docopt

from p2pfs import errors
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET
from p2pfs.config import Config, load
from p2pfs.disks.datadir import disk_errors
from p2pfs.setup import service_user
from p2pfs.setup.service_user import (
    CONFIG_DIR,
    DATA_DIR,
    ENVIRONMENT,
    HIDDEN_DIRS,
    KEYS_FOLDER,
    UNIT,
    USER,
    has_systemd,
)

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

COMMANDS = ("p2pfs-node", "p2pfs-cli")
SERVICE = "p2pfs/p2pfs-node.service"
USER_UNIT_KEYS = {
    "Description", "Documentation", "StartLimitIntervalSec", "Type", "NotifyAccess", "ExecStart", "ExecReload",
    "Restart", "RestartSec", "RestartPreventExitStatus", "TimeoutStartSec", "TimeoutStopSec", "WatchdogSec",
    "SyslogLevel", "StandardOutput", "StandardError", "LimitCORE", "UMask", "WantedBy", "KillMode",
}
"""The unit settings that work under a user's own systemd instance. The others need root."""
CONFIG = f"{CONFIG_DIR}/node.ini"
PACKAGED_UNIT = f"/lib/systemd/system/{UNIT}.service"
START_TIMEOUT_S = 15 * 60.0
"""As in the unit file: a restored node first rebuilds its databases."""


def install(argv: list[str]) -> Iterator[str]:
    """Run `install` with these arguments. Yield a line for each step, and then what to do next.

    Raises UsageError, Refused, NoSpace.
    """
    if (options := parse_arguments(USAGE, ["install", *argv])) is None:
        yield USAGE.rstrip()
        return
    per_user, dry_run = options["--user"], options["--dry-run"]
    if os.geteuid() != 0 and not per_user and not dry_run:
        raise errors.Refused("this requires root; --user installs it for you alone")
    for step in (_removal if options["--remove"] else installation)(per_user):
        yield step.description
        if not dry_run:
            step.action()
    yield REMOVAL_NOTES[per_user] if options["--remove"] else NEXT_STEPS[per_user]


def parse_arguments(usage: str, argv: list[str]) -> Mapping[str, Any] | None:
    """Return a subcommand's arguments, or None if they ask for help. Raises UsageError."""
    if {"-h", "--help"} & set(argv):
        return None
    try:
        return docopt.docopt(usage, argv)
    except docopt.DocoptExit as error:
        raise errors.UsageError(f"invalid arguments\n{error.usage.strip()}") from None


class InstallStep(NamedTuple):
    """An installation step and its description."""

    description: str
    action: Callable[[], None]


def _files(per_user: bool) -> dict[Path, bytes | Path]:
    return target_files(Path(os.path.realpath(sys.argv[0])).parent, per_user)


def installation(per_user: bool) -> Iterator[InstallStep]:
    """Yield the steps that install the service. Raises Refused if it could not run this program."""
    files = _files(per_user)
    if not per_user:
        check_python_visible()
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


def target_files(bin_dir: Path, per_user: bool) -> dict[Path, bytes | Path]:
    """Map each destination path to its content, or to the program that a symlink there should point to.

    Raises Refused if the service could not run the program, or if the packaged files are missing.
    """
    share, units, commands = Path("/usr/local/share"), Path("/etc/systemd/system"), Path("/usr/local/bin")
    if per_user:
        home = Path.home()
        share, units, commands = home / ".local/share", home / ".config/systemd/user", home / ".local/bin"
    if not per_user and f"{bin_dir}/".startswith(HIDDEN_DIRS):
        raise errors.Refused(
            f"the service would not see {bin_dir}: install p2pfs elsewhere (python3.15 -m venv /opt/p2pfs && "
            "/opt/p2pfs/bin/pip install ...), or only for you with --user"
        )
    targets: dict[Path, bytes | Path] = {
        commands / name: bin_dir / name for name in COMMANDS if bin_dir not in (commands, Path("/usr/bin"))
    }
    packaged = packaged_files()
    targets[units / "p2pfs-node.service"] = unit_file(
        packaged.pop(SERVICE).read_text(), bin_dir / "p2pfs-node", per_user
    ).encode()
    return targets | {
        share / name: path.read_bytes() for name, path in packaged.items() if path.resolve() != (share / name).resolve()
    }


def check_python_visible() -> None:
    """Raise Refused if this Python is hidden from the service, as those of pyenv and uv in a home directory are."""
    if f"{sys.base_prefix}/".startswith(HIDDEN_DIRS):
        raise errors.Refused(
            f"the service would not see {sys.base_prefix}, where this Python is: install a Python outside the home "
            "directories, and recreate the environment with it (python3.15 -m venv --clear /opt/p2pfs && "
            "/opt/p2pfs/bin/pip install ...)"
        )


def packaged_files() -> dict[str, Path]:
    """Return the packaged files, keyed by their path below `share`. Raises Refused if they are missing."""
    conf = Path(__file__).parents[2] / "conf"
    if (conf / "p2pfs-node.service").is_file():  # a source checkout
        shares = (path for path in (conf / "share").rglob("*") if path.is_file())
        return {SERVICE: conf / "p2pfs-node.service"} | {str(path.relative_to(conf / "share")): path for path in shares}
    try:
        installed = importlib.metadata.files("p2pfs") or []
    except importlib.metadata.PackageNotFoundError:
        installed = []
    # The package has folders named `share` too, and pip compiles even the manual's examples.
    packaged = {
        "/".join(path.parts[path.parts.index("share") + 1 :]): Path(str(path.locate())) for path in installed
        if "share" in path.parts and path.parts[0] != "p2pfs" and "__pycache__" not in path.parts
    }
    if SERVICE not in packaged:
        raise errors.Refused(
            "the service files are missing from this installation of p2pfs: install it with pip. "
            "The Debian package has installed its service already"
        )
    return packaged


def unit_file(text: str, program: Path, per_user: bool) -> str:
    """Adapt the unit file to this program's path, and with `per_user` to a user's systemd instance."""
    path = str(program).replace("%", "%%")
    text = re.sub("(?m)^(Exec[A-Z][a-z]+)=.*?p2pfs-node ", lambda match: f"{match[1]}={path} ", text)
    if not per_user:
        return text
    lines = [line for line in text.splitlines() if line.startswith("[") or line.partition("=")[0] in USER_UNIT_KEYS]
    text = "\n".join(lines).replace("/etc/p2pfs/", "%E/p2pfs/").replace("multi-user.target", "default.target")
    return text.replace("\n[", "\n\n[") + "\n"


def load_config(options: Iterable[str] = (), path: str = CONFIG) -> Config:
    """Load the configuration with the service's defaults. Raises ConfigError."""
    own = dict(os.environ)
    os.environ.update(ENVIRONMENT)  # `~` is expanded by the process's HOME
    try:
        return load(path, options)
    finally:
        os.environ.clear()
        os.environ.update(own)


def missing_steps() -> list[InstallStep]:
    """Return the steps that install the service, unless the package has done so. Raises Refused."""
    return [] if os.path.exists(PACKAGED_UNIT) else list(installation(per_user=False))


def start_command() -> str:
    """Return the command with which root starts the node, so that `p2pfs-cli` finds it."""
    if has_systemd():
        return f"systemctl enable --now {UNIT}"
    # Unlike runuser, setpriv leaves no parent that would kill the node during its shutdown.
    return (
        f"install -d -o {USER} -g {USER} -m 0750 {os.path.dirname(SYSTEM_SOCKET)} && "
        f"setpriv --reuid={USER} --regid={USER} --init-groups {shlex.quote(os.path.abspath(sys.argv[0]))} -c {CONFIG} "
        f"-o node.control={SYSTEM_SOCKET} -o node.control_mode=0660"
    )


def start() -> Iterator[str]:
    """Start the service and say so, or without systemd say how. Raises Refused."""
    if has_systemd():
        command_step(*start_command().split(), timeout_s=START_TIMEOUT_S).action()
        yield f"The service {UNIT} runs, and starts at boot."
    else:
        yield "This machine has no systemd. Start the node as root, now and at each boot; it stays in the foreground:"
        yield f"  {start_command()}"


def check_stopped() -> None:
    """Raise Refused while the service runs."""
    if has_systemd():
        try:
            command_step("systemctl", "is-active", "--quiet", UNIT).action()
        except errors.Refused:
            return
        raise errors.Refused(f"the service runs. If you mean to restore its node, run `systemctl stop {UNIT}` first")


def end_retries() -> None:
    """Keep a service that fails from starting in the middle of a restore. Raises Refused."""
    if has_systemd():
        command_step("systemctl", "stop", UNIT).action()
