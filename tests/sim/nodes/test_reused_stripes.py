"""A store that counts on existing stripes keeps them from garbage collection."""

import gevent

from tests.sim.nodes.clusters import LEAF_BYTES, PausingSource, leaves, read, start, store


def test_a_long_store_renews_a_stripe_that_it_has_not_taken_over_yet(folder):
    """It has only half of the stripe's leaves, so it neither sends that leaf nor has the stripe in its map."""
    def empty_trash():
        gevent.sleep(40)  # the store renews its blocks every 30 s
        reports.extend(it.ask("gc", empty_trash=True) for it in cluster)

    a, b, _ = cluster = start(folder, [0, 0, 0], cluster__parity="2+1", storage__gc_grace="2m")
    reports, old = [], leaves(2)
    content = old[:LEAF_BYTES] + leaves(11)
    store(b, old, "gone")
    cluster.settle()
    b.ask("remove", "gone")
    a.ask("store", PausingSource(content, 10 * LEAF_BYTES, empty_trash), name="file")
    assert sum(it.collected_blocks for it in reports) and not any(it.held_up for it in reports)
    assert read(b, "file") == content
