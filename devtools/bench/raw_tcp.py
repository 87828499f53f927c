"""Sends blocks over plain TCP, without nodes, to measure a link's capacity and the cost of per-block acknowledgements.

`python -m devtools.bench.raw_tcp serve` prints `ready` once it listens, and acknowledges each MiB with one byte.
`python -m devtools.bench.raw_tcp ask HOST CONNECTIONS BLOCKS all` sends all blocks, waits for the acknowledgements and
prints the seconds. With `each` instead of `all`, it waits after every block.
"""

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

from devtools.harness.cluster import ROOT
from devtools.harness.processes import MIB

PORT = 5001


def plain_s(receiver: list[str], sender: list[str], host: str, connections: int, blocks: int, waits: str) -> float:
    """Return the seconds to send the blocks. `receiver` and `sender` are command prefixes (`ip netns exec NAME`)."""
    command = [sys.executable, "-m", "devtools.bench.raw_tcp"]
    with subprocess.Popen([*receiver, *command, "serve"], cwd=ROOT, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            server.stdout.readline()
            send_command = [*sender, *command, "ask", host, str(connections), str(blocks), waits]
            return float(subprocess.run(send_command, cwd=ROOT, check=True, capture_output=True, text=True).stdout)
        finally:
            server.kill()


def serve() -> None:
    """Accept connections and acknowledge blocks until killed."""
    with socket.create_server(("", PORT)) as listener:
        print("ready", flush=True)
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=_acknowledge, args=(connection,), daemon=True).start()


def _acknowledge(connection: socket.socket) -> None:
    block = memoryview(bytearray(MIB))
    done = 0
    while count := connection.recv_into(block[done:]):
        done += count
        if done == MIB:
            connection.sendall(b"!")
            done = 0


def send_blocks(host: str, connections: int, blocks: int, waits: str) -> float:
    """Return the seconds from when all connections are open until the last acknowledgement."""
    remaining = iter(range(blocks))
    sockets = [socket.create_connection((host, PORT)) for _ in range(connections)]
    threads = [threading.Thread(target=_send, args=(each, remaining, waits == "each")) for each in sockets]
    begin = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return time.monotonic() - begin


def _send(connection: socket.socket, remaining: Iterator[int], waits: bool) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    block = bytes(MIB)
    unacked = 0
    for _ in remaining:
        connection.sendall(block)
        unacked += 1
        if waits:
            unacked -= len(connection.recv(1))
    while unacked:
        unacked -= len(connection.recv(unacked))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    else:
        print(send_blocks(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5]))
