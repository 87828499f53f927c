"""Alerts of real nodes, as their receivers get them."""

import contextlib
import json
import os

import pytest

from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.webhook import receiving
from p2pfs.net.client_connection import connect

LONGER_THAN_DETECTION = {"alerts.delay": "10s"}


@pytest.fixture
def receiver():
    with receiving() as it:
        yield it


def options(receiver, **more):
    return {"alerts.webhooks": f"json {receiver.url}", "alerts.delay": "3s", **more}


def by_age(cluster):
    def started(node):
        with contextlib.closing(connect(str(node.control), None, 10, None)) as connection:
            return json.loads(connection.request("ALERTS", "state"))["json"]["started"]

    wait_until(lambda: cluster[0].status()["verdict"] == "healthy", 30, "the first audits end")
    return sorted(cluster, key=started)


def told(receiver, count):
    wait_until(lambda: len(receiver.messages) >= count, 60, f"{count} alerts have arrived")
    return [(it["event"], it["verdict"]) for it in receiver.messages]


def test_one_message_for_the_cluster_also_when_the_sender_dies(tmp_path, receiver):
    with Cluster(tmp_path, 3, **options(receiver, **LONGER_THAN_DETECTION)) as cluster:
        first, second, _ = by_age(cluster)
        first.kill()
        told(receiver, 1)
        assert receiver.messages[0]["message"].startswith(f"{first.name} is dead.")
        first.start()
        assert told(receiver, 2) == [("changed", "degraded"), ("changed", "healthy")]
        assert [it["node"] for it in receiver.messages] == [second.name] * 2


def test_another_member_sends_what_the_first_cannot(tmp_path, receiver):
    with Cluster(tmp_path, 3, **options(receiver, **LONGER_THAN_DETECTION)) as cluster:
        first, second, third = by_age(cluster)
        receiver.status = lambda it: 403 if it["node"] == first.name else 200
        third.kill()
        assert told(receiver, 1) == [("changed", "degraded")] and receiver.messages[0]["node"] == second.name
        wait_until(lambda: "cannot send" not in str(first.status()["reasons"]), 30, "the first learns of it")


def test_a_dead_disk_is_retried_repeated_and_cleared_after_a_restart(tmp_path, receiver):
    disks = [tmp_path / it for it in "abcd"]
    for disk in disks:
        disk.mkdir()
    more = {"storage.disks": ",".join(map(str, disks)), "alerts.repeat": "1s"}
    with Cluster(tmp_path, 1, **options(receiver, **more)) as (node,):
        receiver.status = lambda _: 500
        disks[0].rename(tmp_path / "pulled")
        wait_until(lambda: "cannot send alerts to json" in str(node.status()["reasons"]), 60, "status says so")
        receiver.status = lambda _: 200
        assert told(receiver, 2)[:2] == [("changed", "degraded"), ("reminder", "degraded")]
        assert str(disks[0]) in receiver.messages[0]["message"]
        node.stop()
        node.options |= LONGER_THAN_DETECTION
        assert not any(receiver.url.encode() in it.read_bytes() for it in disks[1].rglob("*") if it.is_file())
        receiver.messages.clear()
        (tmp_path / "pulled").rename(disks[0])
        node.start()
        assert told(receiver, 1) == [("changed", "healthy")]


def test_a_healthy_node_that_is_nearly_full(tmp_path, receiver):
    (tmp_path / "file").write_bytes(os.urandom(59 * 2**20))
    with Cluster(tmp_path, 1, **options(receiver, **{"storage.max_size": "64MiB"})) as (node,):
        wait_until(lambda: node.status()["verdict"] == "healthy", 30, "the first audit ends")
        node.cli("store", str(tmp_path / "file"))
        assert told(receiver, 1) == [("changed", "healthy")]
        assert receiver.messages[0]["title"].endswith("space is running out")


def test_the_test_reaches_each_format_and_names_failures(tmp_path, receiver):
    (tmp_path / "token").write_text("word")
    (tmp_path / "token").chmod(0o600)
    cluster = Cluster(tmp_path, 1, **{
        "alerts.webhooks": f"ntfy {receiver.url} token_file={tmp_path}/token, slack {receiver.url}",
        "alerts.command": f"(cat; env) > {tmp_path}/got; echo no mail >&2; exit 3",
    })
    cluster[0].environment["OTHER"] = "a-secret"
    with cluster as (node,):
        wait_until(lambda: node.status()["verdict"] == "healthy", 30, "the first audit ends")
        done = node.cli("test-alert", check=False)
    assert (done.returncode, done.stdout) == (1, "ntfy: sent\nslack: sent\ncommand: failed: exit code 3: no mail\n")
    title, text, (ntfy, slack) = f"p2pfs on {node.name}: healthy (test)", "Nothing needs attention.", receiver.messages
    assert (ntfy["Title"], ntfy["body"], ntfy["Authorization"]) == (title, text, "Bearer word")
    assert slack == {"text": f"{title}\n{text}"}
    got = (tmp_path / "got").read_text()
    assert got.startswith(text) and f"ALERT_TITLE={title}\n" in got and "a-secret" not in got
