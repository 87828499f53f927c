"""Delays and drops the packets that a network namespace sends. Needs root and TUN.

This replaces netem, which some kernels lack. A routing rule sends the namespace's outgoing packets to a TUN device. A
thread reads each packet, waits for the delay and writes it back, and the kernel then forwards it normally. Addresses,
neighbours and connections are therefore unaffected when the delay begins or ends, and there is no overhead without it.

TCP stays end to end in the kernel, so its windows, pacing and slow start see the delay as on a long link. A proxy would
terminate each connection and hide that. Packets are 1500 bytes, and a burst is carried or lost as a unit, as with
segmentation offload.
"""

import collections
import contextlib
import fcntl
import os
import random
import select
import struct
import threading
import time
from collections.abc import Iterator

from devtools.harness.processes import run

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
CSUM_AND_TSO = 0x01 | 0x02 | 0x04
PACKET_BYTES = 10 + 65536
"""Includes the `virtio_net_hdr`, which is passed through unchanged."""
READ_BATCH = 64
"""The maximum number of packets to read before forwarding those that are due."""
DEVICE = "detour"
TABLE = "100"
LOCAL_RULE = ("iif", "lo", "lookup", TABLE)
"""The routing rule. It does not match packets that the thread writes back, which arrive from `DEVICE`."""
SETTINGS = {
    # Accept and forward packets whose source address is local.
    f"conf/{DEVICE}/accept_local": 1, f"conf/{DEVICE}/rp_filter": 0, "conf/all/rp_filter": 0, "ip_forward": 1,
}


@contextlib.contextmanager
def slow_link(netns: str, subnet: str, delay_s: float, loss: float) -> Iterator[None]:
    """Delay packets from the namespace to the subnet, and drop the fraction `loss` of them.

    On exit, packets in flight are delivered immediately. A namespace supports only one such delay at a time.
    """
    with contextlib.ExitStack() as stack:
        device = _open_tun(netns)
        stack.callback(os.close, device)  # this also removes the device and its route
        stop, stopped = os.pipe()
        stack.callback(os.close, stop)
        for name, value in SETTINGS.items():
            run("ip", "netns", "exec", netns, "sh", "-c", f"echo {value} >/proc/sys/net/ipv4/{name}")
        run("ip", "-n", netns, "link", "set", DEVICE, "up")
        run("ip", "-n", netns, "route", "add", subnet, "dev", DEVICE, "table", TABLE)
        thread = threading.Thread(target=_forward, args=(device, stop, delay_s, loss), daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(os.close, stopped)
        run("ip", "-n", netns, "rule", "add", *LOCAL_RULE)
        stack.callback(run, "ip", "-n", netns, "rule", "del", *LOCAL_RULE)
        yield


def _open_tun(netns: str) -> int:
    """Create a TUN device named `DEVICE` in the namespace, and return its descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    try:
        request = struct.pack("16sH22x", b"detour%d", IFF_TUN | IFF_NO_PI | IFF_VNET_HDR)
        name = fcntl.ioctl(device, TUNSETIFF, request)[:16].rstrip(b"\0").decode()
        fcntl.ioctl(device, TUNSETOFFLOAD, CSUM_AND_TSO)
        run("ip", "link", "set", name, "netns", netns, "name", DEVICE)
    except BaseException:
        os.close(device)
        raise
    return device


def _forward(device: int, stop: int, delay_s: float, loss: float) -> None:
    """Forward packets after the delay, until `stop` becomes readable."""
    waiting: collections.deque[tuple[float, bytes]] = collections.deque()
    ready: list[int] = []
    while stop not in ready:
        left_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready, _, _ = select.select([device, stop], [], [], left_s)
        for packet in _packets(device):
            if random.random() >= loss:
                waiting.append((time.monotonic() + delay_s, packet))
        now = time.monotonic()
        while waiting and (waiting[0][0] <= now or stop in ready):
            with contextlib.suppress(OSError):  # treat a failed write as packet loss
                os.write(device, waiting.popleft()[1])


def _packets(device: int) -> Iterator[bytes]:
    """Yield a batch of the packets queued in the device."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(READ_BATCH):
            yield os.read(device, PACKET_BYTES)
