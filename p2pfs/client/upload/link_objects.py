"""Makes objects of many stored files: the small ones in batches, and each other one with a request of its own."""

from collections.abc import Callable, Mapping
from functools import partial

from p2pfs.base.batched import batched_by_weight
from p2pfs.buckets.names import split_name
from p2pfs.client.map_ahead import map_ahead
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.upload import repeat, send
from p2pfs.pins.batch_verbs import LINKOBJECTS, SmallLink, SmallLinks
from p2pfs.pins.verbs import Linked
from p2pfs.protocol import block_batch
from p2pfs.protocol.verbs import MAX_SMALL

THREADS = 8


def link_all(calls: Calls, is_private: Mapping[Linked, bool], deadline: Callable[[], Deadline]) -> None:
    """Create these objects, which are in one bucket. After an error, some may exist."""
    def link_batch(batch: list[Linked]) -> list[Linked]:
        keys = {split_name(it.name)[1]: it for it in batch}
        links = [SmallLink(key, it.cid, is_private[it]) for key, it in keys.items()]
        request = SmallLinks(split_name(batch[0].name)[0], links, write_id)
        omitted = calls.call(deadline(), LINKOBJECTS, request, route=repeat.route_of_write(write_id))
        return [keys[it] for it in omitted.keys]

    def link(it: Linked) -> None:
        send.link_object(calls, it.cid, it.name, is_private[it], deadline(), write_id=write_id)

    write_id = repeat.new_write_id(calls)  # for all, since a repeated batch may omit what it had linked
    small = dict.fromkeys(it for it in is_private if it.cid.is_leaf and it.size <= MAX_SMALL)
    others = [it for it in is_private if it not in small]
    batches = batched_by_weight(small, lambda it: block_batch.weight(it.size), block_batch.BATCH_BYTES)
    for omitted in map_ahead((partial(link_batch, it) for it in batches), THREADS):
        others += omitted
    list(map_ahead((partial(link, it) for it in others), THREADS))
