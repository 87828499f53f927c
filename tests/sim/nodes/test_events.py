"""Events are complete and in order while the leader is killed and the cluster restarts."""

import contextlib
import http.client
import itertools
import json
import socket
import sqlite3

import gevent

from devtools.harness.webhook import object_of, rules_document
from devtools.sim.cluster import until
from devtools.sim.loop import Process, in_background
from devtools.sim.network import NETWORK
from devtools.sim.workload import send
from p2pfs.ledger.storage import ledger_recovery
from tests.sim.nodes.buckets import get, leader, put, with_bucket
from tests.sim.nodes.clusters import await_problem, boot, gauge, stop


class Webhook:
    """Records the objects of the events that it accepts. `statuses` has its next answers."""

    def __init__(self, name, statuses):
        host = NETWORK.add_host(name)
        self.option, self.statuses, self.objects = f"{name} http://{host.ip}/events", statuses, []
        Process(name, host).spawn(self._listen)

    def _listen(self):
        (listener := socket.socket()).bind(("", 80))
        listener.listen()
        while True:
            gevent.spawn(self._serve, listener.accept()[0])

    def _serve(self, sock):
        with contextlib.suppress(OSError), sock.makefile("rb") as file:
            while file.readline():
                body = file.read(int(http.client.parse_headers(file)["Content-Length"]))
                if (status := next(self.statuses)) == 200:
                    self.objects.append(object_of(json.loads(body)))
                sock.sendall(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)

    def check(self, acknowledged):
        first_arrivals = {it["sequencer"]: it for it in self.objects}.values()
        assert acknowledged <= {(it["key"], it["size"]) for it in first_arrivals}
        for key in {key for key, _ in acknowledged}:
            of_key = [it for it in first_arrivals if it["key"] == key]
            # A write that failed for its client may have been committed later.
            sizes = [it["size"] for it in of_key if (key, it["size"]) in acknowledged]
            assert sizes == sorted(set(sizes))
            assert [it["sequencer"] for it in of_key] == sorted(it["sequencer"] for it in of_key)


def test_no_event_is_lost_or_reordered(folder):
    def write(key):
        """Overwrite a key through all nodes in turn. The size numbers the writes."""
        for size, machine in enumerate(itertools.cycle(cluster), 1):
            if len(acknowledged) >= 120:
                return
            if (response := send(machine, "PUT", f"/bkt/{key}", bytes(size))) and response.status == 200:
                acknowledged.add((key, size))
            gevent.sleep(0.2)

    flaky, late = Webhook("flaky", itertools.cycle([200] * 24 + [500])), Webhook("late", itertools.repeat(503))
    cluster, acknowledged = with_bucket(folder, [0, 0, 0], s3__webhooks=f"{flaky.option}, {late.option}"), set()
    assert cluster[0].s3("PUT", "/bkt", rules_document("flaky", "late"), {"notification": ""}).status == 200
    writers = [in_background(lambda it=it: write(f"k{it}")) for it in range(6)]
    until(lambda: len(acknowledged) >= 45, "some writes are done")
    leader(cluster).crash()
    assert len(acknowledged) < 100
    for wait in writers:
        wait()
    for machine in cluster.running:
        await_problem(machine, "deliver to the webhook late")
    for machine in cluster.running:
        machine.crash()
    flaky.statuses = late.statuses = itertools.repeat(200)
    boot(*cluster)
    until(lambda: late.objects and not gauge(leader(cluster), "events_pending"), "all are delivered")
    flaky.check(acknowledged)
    late.check(acknowledged)


def test_a_large_ledger_with_a_damaged_queue_is_rebuilt_at_the_start(folder):
    hook = Webhook("hook", itertools.repeat(200))
    (node,) = with_bucket(folder, [0], s3__webhooks=hook.option)
    assert node.s3("PUT", "/bkt", rules_document("hook"), {"notification": ""}).status == 200
    put(node, "key")
    until(lambda: hook.objects, "the event is delivered")
    stop(node)
    with contextlib.closing(sqlite3.connect(node.system.path / "ledger.sqlite")) as db, db:
        assert db.execute("UPDATE rows SET value = value || ' ' WHERE kind = 'outbox'").rowcount == 1
    ledger_recovery.SMALL_BYTES = 0  # so that the file is not verified when it is opened
    node.start()
    assert get(node, "key") == b"content"
