"""Benchmarks multipart transfers of a large object with the aws command, against p2pfs and SeaweedFS."""

import filecmp
import os
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.table import Goal, Series
from devtools.competitors.programs import NotInstalled, environment
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.harness.processes import Cost, measure
from devtools.harness.s3 import ACCESS, SECRET, S3Client, serving

AWS_ENV = (
    f"AWS_ACCESS_KEY_ID={ACCESS}", f"AWS_SECRET_ACCESS_KEY={SECRET}", "AWS_DEFAULT_REGION=us-east-1",
    "AWS_EC2_METADATA_DISABLED=true", "AWS_CONFIG_FILE=/dev/null", "AWS_SHARED_CREDENTIALS_FILE=/dev/null",
)
"""The command's whole environment, so that it reads no user files and contacts no cloud metadata service."""
OBJECT = "s3://bench/big"


def aws(bench: Bench) -> None:
    """Both keep two replicas on three nodes. p2pfs receives the PUT on its first node and the GET on its third."""
    try:
        program = environment("awscli", "aws")
        SeaweedFS.version()
    except NotInstalled as missing:
        raise RuntimeError(f"this row needs: {missing}") from None
    put = Series("S3: PUT by aws, durable", bench.file_work, "SeaweedFS", Goal("<", 1, True))
    get = Series("S3: GET by aws at another node", bench.file_work, "SeaweedFS", Goal("<=", 1.43, True))

    def copy(source: str, target: str, port: int, daemons: list[int]) -> Cost:
        os.sync()
        bench.warm()
        command = [program, f"--endpoint-url=http://127.0.0.1:{port}", "s3", "cp", "--only-show-errors", source, target]
        return measure(["env", "-i", *AWS_ENV, *command], daemons)

    def round_trip(run_dir: Path, ports: list[int], daemons: list[int]) -> tuple[Cost, Cost]:
        file, back = str(bench.file(run_dir)), str(run_dir / "back")
        costs = copy(file, OBJECT, ports[0], daemons), copy(OBJECT, back, ports[-1], daemons)
        if not filecmp.cmp(file, back, shallow=False):
            raise RuntimeError("another file came back")
        return costs

    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, serving(run_dir / "nodes") as (cluster, ports):
            S3Client(ports)("PUT", "/bench")
            ours = round_trip(run_dir, ports, pids(cluster))
        with bench.run_dir() as run_dir, SeaweedFS(run_dir) as seaweedfs:
            theirs = round_trip(run_dir, seaweedfs.ports, [])
        for series, cost, reference in zip((put, get), ours, theirs, strict=True):
            series.add(cost, reference.seconds)
    bench.add(put.row())
    bench.add(get.row())
