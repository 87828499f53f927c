"""The access key that `p2pfs-node s3` takes from its environment."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cluster.trouble.kit_machine import Machine


@pytest.mark.parametrize(("old", "is_from_0_9"), [("minioadmin", False), ("minioadmin", True), ("first-root", False)])
def test_a_replaced_root_key_ends_and_others_stay(tmp_path: Path, old: str, is_from_0_9: bool) -> None:
    machine = Machine(tmp_path)
    with machine.running(machine.first_start, MINIO_ROOT_USER=old, MINIO_ROOT_PASSWORD=old):
        other = json.loads(machine.cli("--json", "s3", "key", "new", "--role=admin").stdout)["access_key"]
    if is_from_0_9:
        (machine.data / "root-key").unlink(missing_ok=True)
    for variables in ({"MINIO_ROOT_USER": "root", "MINIO_ROOT_PASSWORD": "new-password"}, {}):
        with machine.running(machine.first_start, **variables):
            listed = machine.cli("--json", "s3", "key", "ls").stdout.splitlines()
        assert {json.loads(it)["access_key"] for it in listed} == {"root", other}
