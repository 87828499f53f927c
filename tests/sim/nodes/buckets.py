"""A bucket with objects, and the ledger that has their rows."""

import contextlib

from devtools.sim.cluster import until
from devtools.sim.gate import Gate
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.raft.voter_selection import target_voter_count
from p2pfs.ledger.rows import Row, RowKey, Txn
from tests.sim.nodes.clusters import await_healthy, boot, gauge, restart, start, stop

SSE = {"x-amz-server-side-encryption": "AES256"}


def with_bucket(folder, disks, objects=0, **options):
    """Like `start`, with the bucket `bkt` and the objects `key0`, `key1` and so on."""
    cluster = start(folder, disks, **options)
    cluster.create_bucket("bkt")
    for number in range(objects):
        put(cluster[0], f"key{number}", body(number))
    await_healthy(*cluster, voters=target_voter_count(len(disks)))
    return cluster


def body(number):
    return b"%03d" % number * 1000


def _request(machine, *request, **options):
    """Retry after 503, as clients do."""
    return until(lambda: (it := machine.s3(*request, **options)).status != 503 and it, f"{machine} answers")


def put(machine, key, content=b"content", headers={}):  # noqa: B006
    response = _request(machine, "PUT", f"/bkt/{key}", content, headers=headers)
    assert response.status == 200


def get(machine, key):
    """Return the content, or the status of an error."""
    response = _request(machine, "GET", f"/bkt/{key}")
    return response.body if response.status == 200 else response.status


def has_objects(machine, count):
    return all(get(machine, f"key{number}") == body(number) for number in range(count))


def rows(machine, kind, bucket=""):
    with NodeClient(str(machine.control)) as client:
        return [
            Row.from_wire(list(it)) for it in client.ledger.rows(
                RowQuery(after=RowKey(kind, bucket, "", -(2**63)))
            ).rows
        ]


def change(machine, *written):
    """Commit pairs of a `RowKey` and a value, and return their sequence number."""
    with NodeClient(str(machine.control)) as client:
        seq = client.ledger.change(Txn(written))
    assert isinstance(seq, int)
    return seq


def leader(cluster):
    return until(lambda: next((it for it in cluster.running if gauge(it, "raft_is_leader")), None), "one leads")


def by_role(cluster):
    """Return the leader, the other voters and the learners, in that order."""
    return sorted(cluster, key=lambda it: (-gauge(it, "raft_is_leader"), -gauge(it, "raft_is_voter")))


def prepare_fork(cluster):
    """Return a function that discards the later history of the first of three nodes, and writes the object `early`.

    It rolls the others' ledgers back as a VM snapshot would: the files keep their inodes, so the nodes do not notice.
    """
    def fork():
        term = gauge(a, "raft_term")
        stop(*cluster)
        for path, data in snapshot.items():
            path.write_bytes(data)
        for path in {*files("master-keys*")} - keys:
            path.unlink()
        boot(b, c)
        while put(b, "early") or gauge(b, "raft_term") <= term:  # otherwise a can win, and its history prevails
            restart(b, c)
        a.start()

    def files(pattern):
        return [path for it in (b, c) for path in it.system.path.glob(pattern)]

    a, b, c = cluster
    stop(*cluster)
    snapshot = {it: it.read_bytes() for it in (*files("ledger.sqlite"), *files("ledger.jsonl"))}
    keys = {*files("master-keys*")}
    boot(*cluster)
    return fork


@contextlib.contextmanager
def without_rows(machine):
    """Have a node walk while it waits for a new copy of the ledger."""
    raft_node = machine.engine.ledger.raft_node
    until(lambda: raft_node.applied.seq, "it has a ledger to discard")
    with Gate(raft_node, "_install_chunk") as installing:
        machine.call(raft_node.refetch)
        installing.wait()
        machine.cli("gc", code=None)
        yield
