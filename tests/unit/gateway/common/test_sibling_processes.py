"""Tests how a gateway process reports its counts to the node."""

import contextlib
import json
import socket
from pathlib import Path

from p2pfs import metrics
from p2pfs.gateway.common.sibling_processes import STAMP_BYTES, Siblings
from p2pfs.gateway.http.metrics import record_s3


def test_a_backlog_beyond_the_sockets_buffer_arrives_once(tmp_path: Path) -> None:
    metrics.take_gateway_counts()
    for number in range(5000):
        record_s3((f"Operation{number}", "200", "", 0.1), 1, 2, is_cut_off=False)
    node, gateway = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    siblings, received = Siblings(), []
    with (tmp_path / "stamp").open("w+b") as stamp:
        stamp.truncate(STAMP_BYTES)
        siblings.join(stamp.fileno(), gateway.detach())
    with node, siblings._counts:
        for _ in range(25):
            siblings.report_counts()
            with contextlib.suppress(BlockingIOError):
                while True:
                    received += json.loads(node.recv(256 * 1024))
    assert not metrics.S3_TRAFFIC
    metrics.add_gateway_counts(received)
    assert [value for _, value in metrics.S3_SENT_BYTES.samples()] == [2] * 5000
    metrics.S3_TRAFFIC.clear()
