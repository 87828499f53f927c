"""Bit rot: the scrub finds it, the node repairs it, and readers are unaffected."""

import os
import random
import time

import pytest

from devtools.sim.cluster import DAY_S, until
from p2pfs import metrics
from tests.sim.nodes.blocks import path_of
from tests.sim.nodes.clusters import leaves, read, start, store, total, under_load

DAMAGES = [
    lambda it: flip(it, 0), lambda it: flip(it, -1, 0x80), lambda it: it[:-1], lambda it: b"", lambda it: it + b"\0",
    lambda it: bytes(len(it)), lambda it: None,
]


def flip(data, position, mask=1):
    data = bytearray(data)
    data[position] ^= mask
    return data


def rewrite(path, data):
    """None makes it a directory."""
    path.unlink()
    path.mkdir() if data is None else path.write_bytes(data)


def quarantined(machine):
    return sorted(it.name.partition(".")[0] for it in machine.system.path.glob("quarantine/*"))


def filled(folder):
    """Return two nodes, their files, and the content of some blocks of the second, by path."""
    a, b = cluster = start(folder, [0, 0])
    contents = [leaves(4), *(random.randbytes(70_000 + it) for it in range(6))]
    files = {store(a, it, str(number)).cid: it for number, it in enumerate(contents)}
    cluster.settle()
    victims = random.sample([it for it in b.system.blocks if path_of(b.system, it).exists()], len(DAMAGES))
    return a, b, files, {path_of(b.system, it): b.system.read(it) for it in victims}


def damage(victims):
    for change, (path, data) in zip(DAMAGES, victims.items(), strict=True):
        rewrite(path, change(data))


def are_intact(victims):
    return all(path.is_file() and path.read_bytes() == data for path, data in victims.items())


def test_scrub_finds_all_corruption(folder):
    _, b, _, victims = filled(folder)
    damage(victims)
    report = b.ask("scrub", wait=True)
    assert report.is_done and report.bad_blocks == report.healed_blocks == total(metrics.BLOCKS_CORRUPT) == len(victims)
    assert are_intact(victims) and quarantined(b) == sorted(it.name for it in victims)
    report, sizes = b.ask("scrub", wait=True), [len(b.system.read(it)) for it in b.system.blocks]
    assert (report.bad_blocks, report.blocks, report.bytes) == (0, len(sizes), sum(sizes))
    assert b.ask("status").quarantined == len(victims)


def test_readers_are_unaffected(folder):
    _, b, files, victims = filled(folder)
    damage(victims)
    with under_load(b, files):
        report = b.ask("scrub", wait=True)
    assert report.healed_blocks == report.bad_blocks and all(read(b, cid) == it for cid, it in files.items())
    until(lambda: are_intact(victims), "they are back")
    assert quarantined(b) == sorted(it.name for it in victims)


def test_a_vanished_block_comes_back_by_an_audit(folder):
    _, b, _, victims = filled(folder)
    for path in victims:
        path.unlink()
    assert b.ask("scrub", wait=True).bad_blocks == 0
    b.ask("audit", wait=True)
    assert are_intact(victims)


def test_a_second_scrub_joins_the_first(folder):
    (a,) = start(folder, [0], repair__rate="256KiB")
    store(a, leaves(4))
    assert not a.ask("scrub").is_done and a.ask("scrub", wait=True).is_done
    assert total(metrics.BLOCKS_SCRUBBED) == 5


def test_the_state_of_the_scrub_survives_a_crash(folder):
    def age_after_start():
        a.start()
        return a.ask("status").scrub.oldest_s

    (a,) = start(folder, [0])
    store(a, leaves(4))
    a.stop()
    (state := a.system.path / "scrub").unlink(missing_ok=True)
    os.utime(a.system.path / "format", (time.time() - 9 * DAY_S,) * 2)
    assert age_after_start() > 8 * DAY_S
    a.ask("scrub", wait=True)
    for end in (a.crash, a.stop):
        end()
        assert age_after_start() < DAY_S
    a.crash()
    state.write_bytes(state.read_bytes()[:-100])
    assert age_after_start() > 8 * DAY_S


@pytest.mark.slow
def test_each_flipped_byte_of_a_leaf_and_a_branch_is_found_and_healed(folder):
    a, b = cluster = start(folder, [0, 0])
    (folder / "source").mkdir()
    (folder / "source" / "file").write_bytes(content := random.randbytes(100))
    a.ask("store", folder / "source")
    cluster.settle()
    for block, data in {it: b.system.read(it) for it in b.system.blocks}.items():
        for position in range(len(data)):
            b.system.copy_of(block).overwrite(flip(data, position, random.randrange(1, 256)))
            before, report = len(quarantined(b)), b.ask("scrub", wait=True)
            assert (report.bad_blocks, report.healed_blocks, len(quarantined(b))) == (1, 1, before + 1)
            assert b.system.read(block) == data
    assert len(quarantined(b)) > 150 and read(b, "source/file") == content
