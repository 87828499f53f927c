"""Locates the packaged systemd unit, man pages and shell completions, and determines where to install them."""

from __future__ import annotations

import importlib.metadata
import re
import sys
from pathlib import Path

from p2pfs import errors

COMMANDS = ("p2pfs-node", "p2pfs-cli")
SERVICE = "p2pfs/p2pfs-node.service"
HIDDEN_DIRS = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # noqa: S108 - nothing is written there
"""Directories that ProtectHome and PrivateTmp hide from the service."""
USER_UNIT_KEYS = {
    "Description", "Documentation", "StartLimitIntervalSec", "Type", "NotifyAccess", "ExecStart", "ExecReload",
    "Restart", "RestartSec", "RestartPreventExitStatus", "TimeoutStartSec", "TimeoutStopSec", "WatchdogSec",
    "SyslogLevel", "StandardOutput", "StandardError", "LimitCORE", "UMask", "WantedBy", "KillMode",
}
"""The unit settings that work under a user's own systemd instance. The others need root."""


def files(bin_dir: Path, per_user: bool) -> dict[Path, bytes | Path]:
    """Map each destination path to its content, or to the program that a symlink there should point to.

    Raises Refused if the service could not run the program, or if the packaged files are missing.
    """
    share, units, commands = Path("/usr/local/share"), Path("/etc/systemd/system"), Path("/usr/local/bin")
    if per_user:
        home = Path.home()
        share, units, commands = home / ".local/share", home / ".config/systemd/user", home / ".local/bin"
    if not per_user and f"{bin_dir}/".startswith(HIDDEN_DIRS):
        raise errors.Refused(
            f"the service would not see {bin_dir}: install p2pfs elsewhere (python3 -m venv /opt/p2pfs && "
            "/opt/p2pfs/bin/pip install ...), or only for you with --user"
        )
    targets: dict[Path, bytes | Path] = {
        commands / name: bin_dir / name for name in COMMANDS if bin_dir not in (commands, Path("/usr/bin"))
    }
    packaged = packaged_files()
    targets[units / "p2pfs-node.service"] = unit(
        packaged.pop(SERVICE).read_text(), bin_dir / "p2pfs-node", per_user
    ).encode()
    return targets | {
        share / name: path.read_bytes() for name, path in packaged.items() if path.resolve() != (share / name).resolve()
    }


def check_python_visible() -> None:
    """Raise Refused if this Python is hidden from the service, as those of pyenv and uv in a home directory are."""
    if f"{sys.base_prefix}/".startswith(HIDDEN_DIRS):
        raise errors.Refused(
            f"the service would not see {sys.base_prefix}, where this Python is: recreate the environment with the "
            "system's (/usr/bin/python3 -m venv --clear /opt/p2pfs && /opt/p2pfs/bin/pip install ...)"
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
        raise errors.Refused("the service files are missing from this installation of p2pfs: install it with pip")
    return packaged


def unit(text: str, program: Path, per_user: bool) -> str:
    """Adapt the unit file to this program's path, and with `per_user` to a user's systemd instance."""
    path = str(program).replace("%", "%%")
    text = re.sub("(?m)^(Exec[A-Z][a-z]+)=.*?p2pfs-node ", lambda match: f"{match[1]}={path} ", text)
    if not per_user:
        return text
    lines = [line for line in text.splitlines() if line.startswith("[") or line.partition("=")[0] in USER_UNIT_KEYS]
    text = "\n".join(lines).replace("/etc/p2pfs/", "%E/p2pfs/").replace("multi-user.target", "default.target")
    return text.replace("\n[", "\n\n[") + "\n"
