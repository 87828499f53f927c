"""Objects of one leaf that arrive together share their writes, and nothing else."""

import gevent
import pytest

from p2pfs.node.stripes.batch_ingest import BatchIngest
from tests.sim.nodes.clusters import collect, kill, leaves, promise, start, store
from tests.sim.nodes.test_cut_leaves import KIB, LAYOUTS, limit, used


def put_together(machine, contents):
    """Return the status of each PUT, and the size of the largest batch."""
    def counted(ingest, batch):
        sizes.append(len(batch))
        return add(ingest, batch)

    sizes, add = [], BatchIngest.add_objects
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BatchIngest, "add_objects", counted)
        running = [gevent.spawn(machine.s3, "PUT", f"/bkt/{key}", it) for key, it in enumerate(contents)]
        return [it.get().status for it in running], max(sizes)


@LAYOUTS
def test_each_object_has_a_map_of_its_own_and_outlasts_the_others(folder, disks, code):
    cluster = start(folder, disks, cluster__parity=code)
    cluster.create_bucket("bkt")
    striped = leaves(6)
    store(cluster[0], striped, "file")
    contents = [*(leaves(1) for _ in range(5)), bytes(256 * KIB), striped[: 256 * KIB], striped[256 * KIB : 512 * KIB]]
    contents += contents
    statuses, largest = put_together(cluster[0], contents)
    assert set(statuses) == {200} and largest > 4
    for key, content in enumerate(contents):
        assert cluster[-1].s3("GET", f"/bkt/{key}").body == content
    cluster[0].ask("remove", "file")
    for key in set(range(len(contents))) - {3, 6}:
        assert cluster[0].s3("DELETE", f"/bkt/{key}").status == 204
    for _ in range(2):  # the whole copy of a leaf that is now cut goes only after the file's stripe
        collect(*cluster)
        cluster.settle()
    assert used(cluster) <= limit(code, 2 * 256 * KIB)
    for key in (3, 6):
        assert cluster[-1].s3("GET", f"/bkt/{key}").body == contents[key]


def test_without_enough_nodes_each_object_has_replicas_until_it_can_be_cut(folder):
    a, _, c = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    kill(cluster, c)
    statuses, largest = put_together(a, contents := [leaves(1) for _ in range(12)])
    assert set(statuses) == {200} and largest > 1
    for key in range(len(contents)):
        promise(cluster, a.ask("stat", f"s3://bkt/{key}").cid)
    c.start()
    cluster.settle()
    collect(*cluster)
    cluster.settle()
    assert used(cluster) <= limit("2+1", sum(map(len, contents)))
    assert [c.s3("GET", f"/bkt/{key}").body for key in range(len(contents))] == contents
