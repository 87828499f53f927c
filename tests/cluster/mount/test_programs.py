"""Runs other people's programs on a mount of three nodes, one of which is killed."""

import io
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client
from tests.cluster.mount.mounts import mounted, shell

pytestmark = pytest.mark.slow
FIO = "fio --name=check --size=48m --bs=64k --verify=crc32c --verify_state_save=0"
PROBE = "ffprobe -v error -count_frames -show_entries stream=nb_read_frames -of csv=p=0"
COMMANDS = [
    "diff -r --no-dereference tree {0}",
    "tar c -C {0} . | tar d -C tree",
    "rsync -a {0}/ copy; diff -r --no-dereference tree copy",
    FIO + " --readonly --rw=randread --filename={0}/fio",
    f"test $({PROBE} {{0}}/film.mp4) = 50",
]


@pytest.mark.parametrize("policy", ["--replicas=2", "--parity=2+1"])
def test_programs_read_on_while_a_node_dies(tree: Path, tmp_path: Path, policy: str) -> None:
    if not all(map(shutil.which, ("fio", "rsync", "ffmpeg"))):
        pytest.skip("needs fio, rsync and ffmpeg")
    shell(f"{FIO} --rw=write --filename=fio; ffmpeg -f lavfi -i testsrc=duration=2 -c:v mpeg4 film.mp4", tree)
    for number in range(40):
        (tree / f"sub/{number}").write_bytes(os.urandom(number**3 * 20))
    with Cluster(tmp_path / "nodes", 3) as cluster, ThreadPoolExecutor(len(COMMANDS)) as pool:
        cluster[0].cli("store", "--preserve", policy, str(tree))
        for name in ("during", "after"):
            with mounted(cluster[0].control, tmp_path / name, "--cache=16MiB", "tree"):
                runs = [pool.submit(shell, it.format(name), tmp_path) for it in COMMANDS]
                (tmp_path / name / "leaf").read_bytes()
                assert not all(it.done() for it in runs)
                cluster[2].kill()
                for run in runs:
                    run.result()
            shutil.rmtree(tmp_path / "copy")


def test_content_on_a_dead_node_hides_no_other(tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", 3) as cluster, Client(cluster[0].control) as client:
        for number in range(20):
            client.store(io.BytesIO(bytes([number]) * (2**20 + 1)), name=f"single{number}", replicas=1)
        client.store(io.BytesIO(b"safe"), name="safe", replicas=3)
        cluster[2].kill()
        with mounted(cluster[0].control, tmp_path / "m", "--timeout=3s"):
            assert len(os.listdir(tmp_path / "m/pins")) == 21
            assert (tmp_path / "m/pins/safe").read_bytes() == b"safe"
            assert "Input/output error" in shell("! cat m/pins/* 2>&1 >/dev/null", tmp_path)
