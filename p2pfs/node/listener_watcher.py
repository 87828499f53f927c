"""Watches whether clients can still reach the node's own two sockets. Each gateway watches its own."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pfs.config import ALL_OPTIONS, Config, split_address
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.problems import Advice, Problem
from p2pfs.net.server import Server
from p2pfs.worker import Worker

INTERVAL_S = 2.0


def options_with_host(config: Config, address: str) -> str:
    """Name the options that contain the host of this address. When it changes, they all have to."""
    host = re.compile(rf"(?:^|[\s,@\[]|//){re.escape(split_address(address)[0])}(?:$|[\s,:/\]])")
    *others, last = [
        f"[{it.section}] {it.key}" for it in ALL_OPTIONS.values()
        if it.name != "node.name" and not it.is_secret and host.search(it.kind.show(config.value(it)))
    ]
    return f"{', '.join(others)} and {last}" if others else last


def lost_address_text(config: Config, address: str) -> str:
    """Return the fault of a listener whose address was taken away, as by DHCP, with its remedy."""
    return (
        f"its machine no longer has the address of {address}; give it back, or set "
        f"{options_with_host(config, address)} to the new one, and restart the node"
    )


class ListenerWatcher(Worker):
    """A socket keeps listening when its address or its file is gone, so nothing else would notice."""

    def __init__(self, server: Server, local: LocalStore, config: Callable[[], Config]) -> None:
        super().__init__("listeners")
        self._server, self._local, self._config = server, local, config
        self._has_control_file = True
        self._add_loop("watch", self._check_control_file, INTERVAL_S)

    def _check_control_file(self) -> float:
        self._has_control_file = not self._local.run_check(_is_gone, self._config().control_path)
        return INTERVAL_S

    def problems(self) -> list[Problem]:
        """Return why the node takes no connections."""
        return list(self._problems(self._config()))

    def _problems(self, config: Config) -> Iterator[Problem]:
        node = config.node.name
        if self._server.has_lost_address():
            text = f"{node} cannot be reached at [node] listen: {lost_address_text(config, config.node.listen)}"
            yield Problem("degraded", text, (Advice("inspect", node),))
        if error := self._server.accept_error:
            text = f"{node} cannot accept connections ({error}); see `p2pfs-cli doctor` for its limits"
            yield Problem("degraded", text, (Advice("inspect", node),))
        if not self._has_control_file:
            yield Problem("degraded", (
                f"the control socket of {node} was removed, so its gateways and local commands cannot connect; "
                "restart that node"
            ), (Advice("restart-node", node),))


def _is_gone(path: Path) -> bool:
    try:
        path.lstat()
    except OSError as error:  # a failing disk is reported as such
        return isinstance(error, FileNotFoundError)
    return False
