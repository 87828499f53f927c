"""A mirror of a restic repository, whose nodes are killed while restic writes."""

import contextlib
import json
import os
import random
import shutil
import subprocess
import threading
import time

import pytest

from devtools.harness.cluster import wait_until
from devtools.harness.mirror import NAME, Site
from devtools.harness.raft import await_voters, leader
from devtools.harness.s3 import SECRET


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
        wait_until(lambda: (mirror.client.mirrors()[0].complete or 0) > now, 180, "its copy")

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
