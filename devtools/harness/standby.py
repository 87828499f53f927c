"""Starts the gateways of a forked test node quickly, from children that it forked before it had any thread.

A gateway is a Python process that the node spawns, and its imports cost more than most tests. A standby has them
already, and runs the same program with the same descriptors. The node reaps and signals it like any other child.
"""

import _socket
import contextlib
import fcntl
import json
import os
import resource
import socket
import sys
from collections.abc import Mapping, Sequence
from os import fork, posix_spawn  # those of the system: gevent replaces them in `os`
from typing import Any

MAX_BYTES = 128 * 1024
MAX_FDS = 8
FIRST_SPARE_FD = 64


def prepare(count: int) -> list[str] | None:
    """Fork `count` standbys for this process's next calls of `os.posix_spawn`, and return None.

    A standby returns too, once it is needed: with the arguments after `-c`, which the caller must then run.
    """
    standbys: list[tuple[int, _socket.socket]] = []
    for _ in range(count):
        # A socket of gevent's would create the event loop, which both processes would then share.
        ours, theirs = _socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if not (pid := fork()):
            for unused in (ours, *(control for _, control in standbys)):
                unused.close()
            return _wait(theirs)
        theirs.close()
        standbys.append((pid, ours))

    def spawn(path: str, argv: list[str], env: Mapping[str, str], *, file_actions: Sequence[Any]) -> int:
        if not standbys:
            return posix_spawn(path, argv, env, file_actions=file_actions)
        assert path == sys.executable and {action[0] for action in file_actions} == {os.POSIX_SPAWN_DUP2}
        pid, control = standbys.pop()
        resource.prlimit(pid, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        request = argv[argv.index("-c") + 1:], dict(env), [target for _, _, target in file_actions]
        with contextlib.closing(control):
            socket.send_fds(control, [json.dumps(request).encode()], [source for _, source, _ in file_actions])
        return pid

    if standbys:
        os.posix_spawn = spawn
    return None


def _wait(control: _socket.socket) -> list[str]:
    with contextlib.closing(control):
        message, received, _, _ = socket.recv_fds(control, MAX_BYTES, MAX_FDS)
    if not message:  # the node has ended
        os._exit(0)
    arguments, environment, targets = json.loads(message)
    spares = [fcntl.fcntl(fd, fcntl.F_DUPFD, FIRST_SPARE_FD) for fd in received]  # a source may be another's target
    for fd in received:
        os.close(fd)
    for spare, target in zip(spares, targets, strict=True):
        os.dup2(spare, target)
        os.close(spare)
    os.environ.clear()
    os.environ.update(environment)
    return list(arguments)
