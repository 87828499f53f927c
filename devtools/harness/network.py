"""Bridged network namespaces whose links can be cut or slowed while processes run inside them."""

import contextlib
import os
import subprocess
from collections.abc import Iterator

from devtools.harness.lifecycle import Started
from devtools.harness.processes import run
from devtools.harness.slow_link import slow_link

SUBNET = "10.77.0.0/24"
BLACKHOLE_MAC = "02:00:00:00:00:01"
"""An unused MAC address. Packets sent to it are dropped silently, as by a firewall."""


class Network(Started):
    """Namespaces numbered from 0, each connected to a common bridge by a veth pair. Needs root."""

    def __init__(self, size: int) -> None:
        tag = f"kit-{os.getpid() % 1_000_000}"
        self.bridge = f"{tag}-br"
        self.names = [f"{tag}-{number}" for number in range(size)]
        """The names of the namespaces, and of the bridge's ends of their veth pairs."""

    @staticmethod
    def ip(number: int) -> str:
        """Return a namespace's IP address."""
        return f"10.77.0.{number + 1}"

    def inside(self, number: int) -> list[str]:
        """Return the prefix that runs a command in a namespace."""
        return ["ip", "netns", "exec", self.names[number]]

    def start(self) -> None:
        """Create the bridge, namespaces and links. Raises RuntimeError."""
        run("ip", "link", "add", self.bridge, "type", "bridge")
        run("ip", "link", "set", self.bridge, "up")
        for number, name in enumerate(self.names):
            run("ip", "netns", "add", name)
            run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
            run("ip", "link", "set", name, "master", self.bridge, "up")
            run("ip", "-n", name, "addr", "add", f"{self.ip(number)}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                run("ip", "-n", name, "link", "set", device, "up")

    def close(self) -> None:
        """Remove everything, ignoring what does not exist."""
        for name in self.names:
            _try("ip", "netns", "del", name)
            # Delete the link now. It would disappear with its namespace, but only after a delay.
            _try("ip", "link", "del", name)
        _try("ip", "link", "del", self.bridge)

    # --- faults ----------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def cut(self, sender: int, receiver: int) -> Iterator[None]:
        """Drop packets from `sender` to `receiver` during the block. The other direction keeps working."""
        neighbour = (self.ip(receiver), "dev", "eth0")
        run("ip", "-n", self.names[sender], "neigh", "replace", *neighbour, "lladdr", BLACKHOLE_MAC, "nud", "permanent")
        try:
            yield
        finally:
            run("ip", "-n", self.names[sender], "neigh", "del", *neighbour)

    def slow(self, sender: int, delay_s: float, loss: float = 0.0) -> contextlib.AbstractContextManager[None]:
        """Delay the packets that `sender` sends during the block, and drop the fraction `loss` of them."""
        return slow_link(self.names[sender], SUBNET, delay_s, loss)


def _try(*command: str) -> None:
    subprocess.run(command, capture_output=True, check=False, timeout=30)
