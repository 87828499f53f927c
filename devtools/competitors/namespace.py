"""A network namespace for the whole comparison.

The other systems can then reach nothing but each other, and MinIO gets an address that is not a loopback address.
"""

import os
import sys
from pathlib import Path
from typing import NoReturn

ADDRESS = "10.77.1.1"
_INSIDE = "BENCH_PEERS_NAMESPACE"


def is_inside() -> bool:
    """Return whether this process was started by `enter`."""
    return _INSIDE in os.environ


def enter(*arguments: str) -> NoReturn:
    """Replace this process with Python in a new namespace. Needs root or user namespaces."""
    setup = f'PATH="$PATH:/usr/sbin:/sbin"; ip link set lo up && ip address add {ADDRESS}/32 dev lo && exec "$@"'
    user = ["--map-root-user"] if os.geteuid() else []
    command = ["unshare", *user, "--net", "sh", "-c", setup, "sh", sys.executable, *arguments]
    os.execvpe(command[0], command, {**os.environ, _INSIDE: "1"})


def set_congestion_control(name: str) -> None:
    """Choose it for this namespace alone. Exits if the machine does not allow it."""
    assert is_inside()
    try:
        Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text(name)
    except OSError as error:
        sys.exit(f"cannot use {name}: {error.strerror}; see net.ipv4.tcp_allowed_congestion_control")
