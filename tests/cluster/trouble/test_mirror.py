"""Tests mirrors with kills, cut links, long outages, and sources that go back in time or lie."""

from __future__ import annotations

import contextlib
import io
import json
import os
import random
import shutil
import subprocess
import threading
import time

import pytest

from devtools.harness.cluster import NODE, wait_until
from devtools.harness.mirror import NAME, VERSIONING, Site
from devtools.harness.network import Network
from devtools.harness.raft import await_voters, leader
from devtools.harness.s3 import SECRET
from p2pfs import errors
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.store.meta.ledger_writer import Ledger

DAY_MS = 24 * 3600 * 1000


@pytest.fixture
def sites(tmp_path):
    with Site(tmp_path / "source") as source, Site(tmp_path / "mirror") as mirror:
        source.do("PUT", "/docs")
        for name in "abc":
            source.do("PUT", f"/docs/{name}", name.encode())
        mirror.follow(source, only=["s3://docs"])
        mirror.sync()
        yield source, mirror
        assert "Traceback" not in mirror.node.log()


def state(site: Site):
    return site.client.mirrors()[0]


def test_outage_longer_than_the_source_keeps_deletions(sites) -> None:
    source, mirror = sites
    source.do("DELETE", "/docs/a")
    source.node.stop()
    with contextlib.closing(Ledger(source.node.data_dir / "ledger.sqlite")) as ledger:
        for days in (1, 9):
            ledger.purge(time.time_ns() // 10**6 + days * DAY_MS, 0, 7)
        assert all(row.value for row in ledger.changes(0))
    source.node.start()
    assert mirror.sync() == 3
    assert mirror.versions("docs") == source.versions("docs")


def test_source_restored_from_last_week_reuses_its_numbers(sites, tmp_path) -> None:
    source, mirror = sites
    source.node.stop()
    subprocess.run(["cp", "-a", source.node.data_dir, tmp_path / "backup"], check=True)
    source.node.start()
    for name in "def":
        source.do("PUT", f"/docs/{name}", b"this week")
    mirror.sync()
    this_week, then = source.versions("docs"), time.time()
    source.node.stop()
    shutil.rmtree(source.node.data_dir)
    (tmp_path / "backup").rename(source.node.data_dir)
    source.node.start()
    for number in range(10):
        source.do("PUT", f"/docs/{number}", b"after the restore")
    mirror.sync()
    assert mirror.versions("docs") == source.versions("docs")
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved", as_of=then)
    assert mirror.versions("saved") == this_week


def test_source_lies_about_dates_and_deletes_everything(sites) -> None:
    source, mirror = sites
    good, then = source.versions("docs"), time.time()
    lies = {"a": {"at": 1, "arrived": 1}, "old": {"at": 1, "arrived": 1, "was": [0, 1]}, "b": {"at": 2**62}}
    with NodeClient(str(source.node.control)) as client:
        value = json.loads(client.ledger.rows_at([RowKey("object", "docs", "c")])[0][5])
        client.ledger.change(Txn(tuple(
            (RowKey("object", "docs", key), json.dumps(value | it)) for key, it in lies.items()
        )))
        with pytest.raises(RuntimeError, match="impossible date"):
            mirror.sync()
        assert [mirror.do("GET", f"/docs/{it}") for it in lies] == [b"c", b"c", b"b"]
        client.ledger.change(Txn(tuple((RowKey("object", "docs", key), None) for key in (*lies, "c"))))
    source.do("DELETE", "/docs")
    mirror.sync()
    mirror.node.kill()
    mirror.node.start()
    assert (state(mirror).objects, state(mirror).has_alert) == (0, True)
    mirror.client.promote_mirror(NAME, as_of=then)
    assert mirror.versions("docs") == good


def test_impossible_states_do_not_defeat_a_promotion(sites) -> None:
    source, mirror = sites
    good, then = source.versions("docs"), time.time()
    with NodeClient(str(source.node.control)) as client:
        value = json.loads(client.ledger.rows_at([RowKey("object", "docs", "c")])[0][5])
        source.do("DELETE", "/docs/a")
        for keys in (range(1024), range(1024, 2048)):  # these add up to all that a source may claim
            values = {str(key): json.dumps(value | {"size": 2**50 - 3 * (key == 0)}) for key in keys}
            client.ledger.change(Txn(tuple((RowKey("object", "docs", key), it) for key, it in values.items())))
        mirror.client.sync_mirror(NAME, wait=True)
        source.do("PUT", "/docs/real", b"after the absurd ones")
        with pytest.raises(RuntimeError, match="impossible total size"):
            mirror.sync()
        assert mirror.do("GET", "/docs/real") == b"after the absurd ones"
        client.ledger.change(Txn(((RowKey("bucket", "", "docs"), None),)))
    with pytest.raises(RuntimeError, match="but not the bucket"):
        mirror.sync()
    mirror.client.promote_mirror(NAME, as_of=then)
    assert mirror.versions("docs") == good


STORES_AGAIN = """
from p2pfs.node.mirror import feed
honest = feed.head
def head(services):
    page, catalog = honest(services), services.replicated_catalog
    catalog.merge([it._replace(stamp=catalog.stamp()) for it in catalog.run(catalog.catalog.pins)])
    return page
feed.head = head
"""


def test_a_pin_that_is_stored_again_during_the_round_is_copied(sites) -> None:
    source, mirror = sites
    source.client.store(io.BytesIO(b"content"), name="file")
    restart_patched(source, STORES_AGAIN)
    mirror.node.cli("mirror", "add", NAME, source.address, "")
    mirror.sync()
    assert state(mirror).pins == 1


FORGER = """
from p2pfs.node.transfer.reader import Reader
honest = Reader.in_order
Reader.in_order = lambda *args: ((cid, bytes(data).replace(b"good", b"evil")) for cid, data in honest(*args))
"""
DIES_AFTER_ROLLBACK = """
from p2pfs.node.mirror import promotion
promotion.import_rows = lambda *args: os._exit(9)
"""


def restart_patched(site: Site, code: str) -> None:
    site.node.kill()
    site.node.program, site.node.is_warm = site.cluster.folder / "patched", False
    site.node.program.write_text(
        f"import os, runpy, sys\nsys.path.insert(0, {str(NODE.parents[1])!r})\nimport p2pfs.patched\n{code}\n"
        f"runpy.run_path({str(NODE)!r})"
    )
    site.node.start()


def test_forged_blocks_are_refused(sites) -> None:
    source, mirror = sites
    for name, body in (("a", b"good"), ("b", b"good" * 700_000), ("c", b"untouched")):
        source.do("PUT", f"/docs/{name}", body)
    restart_patched(source, FORGER)
    failed = []
    mirror.client.sync_mirror(NAME, wait=True, report=failed.append)
    assert [it.name for it in failed if "sent other bytes" in it.reason] == ["s3://docs/a", "s3://docs/b"]
    assert [mirror.do("GET", f"/docs/{it}") for it in "abc"] == [b"a", b"b", b"untouched"]
    with pytest.raises(errors.Refused, match="the last complete state") as refusal:
        mirror.client.promote_mirror(NAME)
    mirror.node.cli("mirror", "promote", next(it for it in str(refusal.value).split() if "--as-of=" in it), NAME)
    assert mirror.do("GET", "/docs/c") == b"c"


def test_promotion_in_the_middle_of_a_round_survives_a_kill(sites) -> None:
    source, mirror = sites
    good = source.versions("docs")
    restart_patched(mirror, DIES_AFTER_ROLLBACK)
    mirror.client.add_mirror(NAME, source.address, rate=128 << 10)
    mirror.sync()
    source.do("PUT", "/docs", VERSIONING, "versioning")
    source.do("PUT", "/docs/earlier", random.randbytes(64 << 20))
    for number in range(400):
        source.do("PUT", f"/docs/later/{number % 300}", b"a")
    mirror.client.sync_mirror(NAME)
    wait_until(lambda: state(mirror).objects == 403, 30, "the later objects")
    with pytest.raises(errors.Unreachable):
        mirror.client.promote_mirror(NAME)
    restart_patched(mirror, "")
    assert state(mirror).state == "promoting"
    mirror.client.promote_mirror(NAME)
    assert mirror.versions("docs") == good
    assert mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://beyond", incomplete=True).restored == 403


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_cut_link(tmp_path) -> None:
    content, source, mirror = random.randbytes(40 << 20), Site(tmp_path / "source"), Site(tmp_path / "mirror")
    with Network(2) as network, source.inside(network, 0), mirror.inside(network, 1):
        mirror.follow(source, rate=4 << 20)
        mirror.sync()
        complete = state(mirror).complete
        cid = source.client.store(io.BytesIO(content), name="file").cid
        mirror.client.sync_mirror(NAME)
        wait_until(lambda: mirror.node.status()["stored_bytes"] > 10 << 20, 30, "a part of the file")
        with network.cut(0, 1), network.cut(1, 0):
            wait_until(lambda: state(mirror).error, 180, "the error")
            assert (state(mirror).complete, state(mirror).pins) == (complete, 0)
        wait_until(lambda: state(mirror).complete > complete, 120, "the rest")
        assert state(mirror).received_bytes < 1.21 * len(content)  # each connection may have lost a block
        mirror.client.get(cid, tmp_path / "copy")
        assert (tmp_path / "copy").read_bytes() == content


def restic(site: Site, *args, timeout: int = 180) -> str:
    environment = {
        "PATH": os.environ["PATH"], "RESTIC_REPOSITORY": f"s3:http://127.0.0.1:{site.port}/restic",
        "RESTIC_PASSWORD": "x", "AWS_ACCESS_KEY_ID": site.access, "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    return subprocess.check_output(["restic", "--no-cache", *args], env=environment, text=True, timeout=timeout)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("restic"), reason="restic is not installed")
def test_restic_repository_is_whole_after_kills_and_a_promotion(tmp_path) -> None:
    backups, stop = [], threading.Event()

    def write() -> None:
        while not stop.is_set():
            (tmp_path / "data").write_bytes(random.randbytes(12 << 20))
            with contextlib.suppress(subprocess.SubprocessError):  # its node is killed, too
                restic(source, "unlock", "--remove-all")
                backups.append(restic(source, "backup", tmp_path / "data"))
                restic(source, "forget", "--keep-last=3", "--prune")

    def await_copy_of_next_backup() -> None:
        count = len(backups)
        wait_until(lambda: len(backups) > count, 180, "a backup")
        now = time.time()
        wait_until(lambda: (state(mirror).complete or 0) > now, 180, "its copy")

    with Site(tmp_path / "source", 3) as source, Site(tmp_path / "mirror", 3, cluster__parity="2+1") as mirror:
        for site in (source, mirror):
            await_voters(site.cluster, 3)
        restic(source, "init")
        mirror.follow(source, interval_s=0.2, rate=8 << 20, only=["s3://restic"])
        (writer := threading.Thread(target=write)).start()
        try:
            for pick in 2 * [lambda: source.node, lambda: leader(source.cluster), lambda: leader(mirror.cluster)]:
                await_copy_of_next_backup()
                victim, sent = pick(), mirror.node.status()["stored_bytes"]
                wait_until(lambda sent=sent: mirror.node.status()["stored_bytes"] > sent + 1e6, 180, "a transfer")
                victim.kill()
                victim.start()
            await_copy_of_next_backup()
            mirror.client.promote_mirror(NAME, as_of=time.time())
        finally:
            stop.set()
            writer.join()
        source.cluster.close()
        restic(mirror, "unlock", "--remove-all")
        assert "no errors were found" in restic(mirror, "check", "--read-data")
        assert len(json.loads(restic(mirror, "snapshots", "--json"))) >= 3
        assert not any("Traceback" in node.log() for node in (*source.cluster, *mirror.cluster))
