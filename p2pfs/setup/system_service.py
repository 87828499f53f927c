"""Installs, starts and stops the machine's node for `setup` and `restore`, with systemd or without."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.client.rpc.connection_pool import SYSTEM_SOCKET
from p2pfs.config import Config, load
from p2pfs.setup.install import InstallStep, command_step, installation
from p2pfs.setup.service_user import CONFIG_DIR, ENVIRONMENT, UNIT, USER, has_systemd

CONFIG = f"{CONFIG_DIR}/node.ini"
PACKAGED_UNIT = f"/lib/systemd/system/{UNIT}.service"
START_TIMEOUT_S = 15 * 60.0
"""As in the unit file: a restored node first rebuilds its databases."""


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
