"""The access key that `p2pfs-node s3` takes from its environment."""

import contextlib
import json
import threading
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from tests.cluster.trouble.kit_machine import Machine

SLOW_PROVISIONING = """
import sys, time

def delay(event, arguments):
    if event == "socket.connect" and "s3" in sys.argv and str(arguments[1]).endswith("control.sock"):
        time.sleep(2)

sys.addaudithook(delay)
"""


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


@pytest.mark.parametrize("user", ["first-root", "second-root"])
def test_a_replaced_root_key_does_not_work_while_the_node_starts(tmp_path: Path, user: str) -> None:
    machine, served, is_over = Machine(tmp_path), [], threading.Event()
    with machine.running(machine.first_start, MINIO_ROOT_USER="first-root", MINIO_ROOT_PASSWORD="old-password"):
        machine.printed["SECRET_ACCESS_KEY"] = "old-password"
        (old := machine.s3()).list_buckets()

    def keep_trying() -> None:
        while not is_over.wait(0.01):
            with contextlib.suppress(BotoCoreError, ClientError):
                served.append(old.list_buckets())

    # Without a majority, or on a slow disk, it takes any time to change the keys.
    (tmp_path / "sitecustomize.py").write_text(SLOW_PROVISIONING)
    (client := threading.Thread(target=keep_trying)).start()
    try:
        variables = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": "new-password", "PYTHONPATH": str(tmp_path)}
        with machine.running(machine.first_start, **variables):
            machine.printed["SECRET_ACCESS_KEY"] = "new-password"
            machine.s3().list_buckets()
    finally:
        is_over.set()
        client.join()
    assert not served
