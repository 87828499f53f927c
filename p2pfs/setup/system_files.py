"""The files with which the system knows a program: where they came with it, and where they belong."""

from __future__ import annotations

import importlib.metadata
import re
import sys
from pathlib import Path

from p2pfs import errors

COMMANDS = ("p2pfs-node", "p2pfs-cli")
SERVICE = "p2pfs/p2pfs-node.service"
HIDDEN = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # noqa: S108 - nothing is written there
"""What the service cannot see: ProtectHome, PrivateTmp."""
OF_USERS = {
    "Description", "Documentation", "StartLimitIntervalSec", "Type", "NotifyAccess", "ExecStart", "ExecReload",
    "Restart", "RestartSec", "RestartPreventExitStatus", "TimeoutStartSec", "TimeoutStopSec", "WatchdogSec",
    "SyslogLevel", "StandardOutput", "StandardError", "LimitCORE", "UMask", "WantedBy",
}
"""What of the unit a user's own systemd can do: the rest takes root."""


def files(programs: Path, is_mine: bool) -> dict[Path, bytes | Path]:
    """By the place where it belongs, what is to be there: bytes, or the program that a link leads to.

    Raises Refused when the service could not run the program, or the files did not come with it.
    """
    share, units, commands = Path("/usr/local/share"), Path("/etc/systemd/system"), Path("/usr/local/bin")
    if is_mine:
        home = Path.home()
        share, units, commands = home / ".local/share", home / ".config/systemd/user", home / ".local/bin"
    if not is_mine and f"{programs}/".startswith(HIDDEN):
        raise errors.Refused(
            f"the service would not see {programs}: install p2pfs elsewhere (python3 -m venv /opt/p2pfs && "
            "/opt/p2pfs/bin/pip install ...), or only for you with --user"
        )
    found: dict[Path, bytes | Path] = {
        commands / name: programs / name for name in COMMANDS if programs not in (commands, Path("/usr/bin"))
    }
    came = came_with()
    found[units / "p2pfs-node.service"] = unit(came.pop(SERVICE).read_text(), programs / "p2pfs-node", is_mine).encode()
    return found | {
        share / name: path.read_bytes() for name, path in came.items() if path.resolve() != (share / name).resolve()
    }


def see_python() -> None:
    """Raises Refused when the service could not see the Python that runs this: pyenv and uv have theirs in a home."""
    if f"{sys.base_prefix}/".startswith(HIDDEN):
        raise errors.Refused(
            f"the service would not see {sys.base_prefix}, where this Python is: make the environment anew with the "
            "system's (/usr/bin/python3 -m venv --clear /opt/p2pfs && /opt/p2pfs/bin/pip install ...)"
        )


def came_with() -> dict[str, Path]:
    """What is below `share`, by its path there. Raises Refused when it is not to be found."""
    conf = Path(__file__).parents[2] / "conf"
    if (conf / "p2pfs-node.service").is_file():  # a checkout
        shares = (path for path in (conf / "share").rglob("*") if path.is_file())
        return {SERVICE: conf / "p2pfs-node.service"} | {str(path.relative_to(conf / "share")): path for path in shares}
    try:
        installed = importlib.metadata.files("p2pfs") or []
    except importlib.metadata.PackageNotFoundError:
        installed = []
    found = {
        str(path).rpartition("/share/")[2] if "/share/" in str(path) else str(path).removeprefix("share/"):
        Path(str(path.locate())) for path in installed if "share" in path.parts
    }
    if SERVICE not in found:
        raise errors.Refused("the files of the service did not come with this p2pfs: install it with pip")
    return found


def unit(text: str, program: Path, is_mine: bool) -> str:
    """The unit for this program."""
    path = str(program).replace("%", "%%")
    text = re.sub("(?m)^(Exec[A-Z][a-z]+)=.*?p2pfs-node ", lambda found: f"{found[1]}={path} ", text)
    if not is_mine:
        return text
    lines = [line for line in text.splitlines() if line.startswith("[") or line.partition("=")[0] in OF_USERS]
    text = "\n".join(lines).replace("/etc/p2pfs/", "%E/p2pfs/").replace("multi-user.target", "default.target")
    return text.replace("\n[", "\n\n[") + "\n"
