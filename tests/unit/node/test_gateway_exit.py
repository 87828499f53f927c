"""The supervisor notices a gateway process that dies at once, also if it is the node's first child."""

import subprocess
import sys

PROGRAM = """
import p2pfs.patched, os, socket, gevent.os
from p2pfs import green
from p2pfs.node.gateway_child import GatewayChild

def spawn_and_kill(*args, spawn=gevent.os._raw_posix_spawn, **kwargs):
    os.kill(pid := spawn(*args, **kwargs), 9)
    while open(f"/proc/{pid}/stat").read().rpartition(") ")[2][0] != "Z":
        pass
    return pid

gevent.os._raw_posix_spawn = spawn_and_kill
child = GatewayChild(socket.socket(), b"{}")
with green.deadline(20, "noticing the exit"):
    while child.is_running():
        green.sleep(0.01)
"""


def test_an_immediate_exit_is_noticed():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)
