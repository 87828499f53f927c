"""Spare buffers stay while they are in demand, and go afterwards."""

import weakref

from p2pfs.base.buffer_reuse import Spares, release_unused
from p2pfs.disks.blocks.direct_io import SpareBuffers


def test_only_the_buffers_that_nobody_took_for_a_whole_interval_are_released():
    spares = Spares[int]()
    for number in range(1, 6):
        spares.add(number)
    release_unused()
    taken = [spares.take(), spares.take()]
    for number in taken:
        spares.add(number)
    assert release_unused() >= 3
    assert sorted(iter(spares.take, None)) == sorted(taken) == [4, 5]


def test_a_mapping_goes_once_it_is_unused_but_not_while_it_is_lent():
    buffers = SpareBuffers(2)
    with buffers.borrowed() as buffer:
        mapping = weakref.ref(buffer.obj)
        release_unused()
        release_unused()
        buffer[:4] = b"mine"
    del buffer
    release_unused()
    assert mapping()
    release_unused()
    assert mapping() is None
