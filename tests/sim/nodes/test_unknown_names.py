"""What a node does when it is asked for a name that it does not have."""

import hashlib
import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, pass_time, until
from p2pfs import errors
from p2pfs.formats.ipld.cid import CID, RAW
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.catalogs import plant, record, start_passive
from tests.sim.nodes.clusters import block_of, kill, leaf_on, read, requests, start, stop, store, store_files


def assert_unknown(machine, ref, words):
    with pytest.raises(errors.NotFound, match=words):
        read(machine, ref)


def test_it_asks_each_member_once_and_does_without_one_that_hangs(folder):
    a, b, c = start_passive(folder, 3)
    a.ask("exists", "first")  # after its start, it makes sure that it has missed nothing
    before = requests("DIGESTS")
    assert_unknown(a, "photos", "no pin has this name")
    assert requests("DIGESTS") == before + 2
    c.pause()
    plant(b, [record("photos", sha256=(digest := hashlib.sha256(b"x").hexdigest()))])
    assert read(a, "photos") == read(a, f"sha256:{digest}") == b"x"


def test_a_new_node_that_has_met_no_member_is_not_ready(folder):
    (a,) = cluster = start_passive(folder, 1)
    a.stop()
    with pytest.raises(errors.Unready, match="has not contacted any other member yet, so its catalog"):
        read(cluster.add_machine(), "my photos")


def test_it_tells_how_to_restore_a_removed_name_during_gc_grace(folder):
    (a,) = start_passive(folder, 1)
    plant(a, [record("photos/my 2024", content=it, removed=True) for it in (b"x", b"y")])
    date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time.time() + DAY_S))
    for ref in ("photos/my 2024", "photos/my 2024/a/b.jpg"):
        assert_unknown(a, ref, f"until {date} .*: p2pfs-cli restore 'photos/my 2024'$")
    for ref in ("photos", "photos/my 2025", "my photos/\udc80"):
        assert_unknown(a, ref, "no pin has this name$")
    assert_unknown(a, "bafkreiewuak2levelbj3rzl55cv3zo6dwq6bjbjt2efon32gy5dgwkn7n1/a", "it is no CID")
    a.ask("create_bucket", "photos")
    assert_unknown(a, "photos/my 2024", "p2pfs-cli restore")
    assert_unknown(a, "photos/my 2025", "no such object")
    a.ask("delete_bucket", "photos")
    pass_time(DAY_S)
    assert_unknown(a, "photos/my 2024", "no pin has this name$")


def test_a_name_that_is_not_utf8_is_refused(folder):
    (a,) = start_passive(folder, 1)
    a.ask("create_bucket", "photos")
    assert_unknown(a, "\udc80", "no pin has this name$")
    for method in ("read", "stat", "remove", "restore", "snapshot", "objects", "versions", "convert", "delete_bucket"):
        for ref in ("\udc80", "photos/\udc80", "s3://\udc80", "s3://\udc80/key", "s3://photos/\udc80"):
            with pytest.raises((errors.NotFound, errors.UsageError, errors.Refused)):
                a.ask(method, ref)


def test_a_name_is_unknown_only_if_the_absent_members_alone_could_not_have_acknowledged_it(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    kill(cluster, c)
    assert a.ask("exists", "My photos") is False
    kill(cluster, b)
    with pytest.raises(errors.Unavailable, match=f"'My photos' is unavailable now: .* {b.name}, {c.name} may"):
        a.ask("exists", "My photos")


def test_a_block_is_missing_only_if_every_disk_was_searched(folder):
    (a,) = start(folder, [2])
    never_stored = CID(RAW, block_of(b"never stored"))
    assert a.ask("exists", never_stored) is False
    a.pull(a.drives[-1])
    until(lambda: a.engine.cluster.membership.me.absent_disks, "the failure is noticed")
    with pytest.raises(errors.Unavailable, match="a disk is missing or has failed"):
        a.ask("exists", never_stored)


def test_members_that_were_cut_off_just_now_are_no_witnesses(folder):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    cluster.settle()
    with cluster.partition([a]):
        plant(b, [record("My photos")])
        with pytest.raises(errors.Unavailable):
            a.ask("exists", "My photos")


def test_two_members_can_acknowledge_a_pin_whatever_the_quorum(folder):
    a, b, c, d = cluster = start(folder, [0, 0, 0, 0], cluster__replicas="3", cluster__write_quorum="3")
    stop(c, d)
    store(a, b"content", "My photos", replicas=2)
    stop(a, b)
    c.start(), d.start()
    gevent.sleep(30)
    with pytest.raises(errors.Unavailable):
        cluster[2].ask("exists", "My photos")


def test_the_absent_members_may_have_a_newer_version(folder):
    a, b, c = start(folder, [0, 0, 0])
    store_files(a, folder, "Tree", 1)
    gevent.sleep(10)
    stop(a)
    (folder / "Tree/new").write_text("new")
    cid = str(b.ask("store", folder / "Tree").cid)
    stop(b, c)
    a.start()
    for ref in ("Tree/new", f"{cid[:12]}...{cid[-6:]}"):
        with pytest.raises(errors.Unavailable):
            a.ask("exists", ref)


def test_an_object_whose_blocks_are_on_an_absent_member(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0])
    put(a, "key", content := leaf_on(c))
    stop(*cluster)
    delete([*a.drives, *b.drives], lambda block, _: block == block_of(content))
    a.start(), b.start()
    until(lambda: a.s3("HEAD", "/bkt/key").status == 200, "there is a leader")
    assert a.s3("GET", "/bkt/key").status == 503
    assert a.cli("cat", "s3://bkt/key", code=11)
    with pytest.raises(errors.Unavailable):
        a.ask("exists", "s3://bkt/key")
