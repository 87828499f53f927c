"""The write cache of the simulated disk, and the syncs that `devtools.power` takes out."""

import itertools

import pytest

from devtools.harness.slow_disk_server import SECTOR_BYTES, Platter
from devtools.power.syncs import SYNCS
from p2pfs.base import linux


def sectors(letters):
    return b"".join(bytes([it]) * SECTOR_BYTES for it in letters)


def after_cut(seed, kept):
    with open(linux.memfd_create("disk"), "rb") as image:
        platter = Platter(image.fileno(), 0.0, 1e12, has_write_cache=True)
        platter.write(0, sectors(b"aaa"))
        platter.sync()
        platter.write(SECTOR_BYTES, sectors(b"bb"))
        platter.write(2 * SECTOR_BYTES, sectors(b"c"))
        platter.cut_power(seed, kept)
        return image.read()


def test_a_cut_leaves_each_sector_in_any_state_that_it_had_since_the_last_flush():
    assert after_cut(0, 0.0) == sectors(b"aaa")
    assert {after_cut(seed, 0.5) for seed in range(200)} == set(map(sectors, itertools.product(b"a", b"ab", b"abc")))


@pytest.mark.parametrize("name", SYNCS)
def test_each_sync_is_still_in_the_code(name):
    compile(SYNCS[name].source_without(), name, "exec")
