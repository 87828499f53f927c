"""Alerts while the node's own disk or the operator's command fails."""

import contextlib
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfs import errors, green
from p2pfs.admin import alerts as worker
from p2pfs.admin.status import StatusHandlers
from p2pfs.catalog.catalog import Catalog
from p2pfs.config import load
from p2pfs.health.alerts import Alert
from p2pfs.net import webhook_client
from p2pfs.node.node import Node
from tests.green.own_node import until


@contextlib.contextmanager
def running(folder, option):
    node = Node(load(None, [
        f"node.data_dir={folder}/data", "node.listen=127.0.0.1:0", "gateway.listen=", "s3.listen=", "alerts.delay=0s",
        option,
    ], {}))
    node.start()
    try:
        yield node.subjects.reports
    finally:
        node.stop()


@pytest.fixture
def hung_status(monkeypatch):
    monkeypatch.setattr(worker, "STATUS_TIMEOUT_S", 0.01)
    monkeypatch.setattr(StatusHandlers, "status_report", lambda _: green.sleep(3600))


def test_a_hung_status_is_sent_and_saved_once_there_is_space(tmp_path, monkeypatch, hung_status):
    def set_meta(self, key, value, real=Catalog.set_meta):
        if key == worker.SAVED_KEY and failures:
            raise failures.pop()
        real(self, key, value)

    failures = [errors.NoSpace("full")]
    monkeypatch.setattr(Catalog, "set_meta", set_meta)
    with running(tmp_path, f"alerts.command=cat >> {tmp_path}/got") as reports:
        catalog = reports.catalog
        until(lambda: catalog.run(catalog.catalog.get_meta, worker.SAVED_KEY))
    assert (tmp_path / "got").read_text().count("cannot determine the status") == 1 and not failures


def test_the_output_of_a_command_is_not_logged_or_shared(tmp_path, caplog, hung_status):
    with running(tmp_path, "alerts.command=echo a-secret >&2; exit 3") as reports:
        until(lambda: reports.alerts["command"].error)
        assert reports.alerts["command"].error == "exit code 3" and "a-secret" not in caplog.text


def test_a_webhook_needs_no_disk_when_the_alert_is_due(tmp_path, monkeypatch):
    status = {"verdict": "healthy", "node": "a", "reasons": [], "advice": []}
    monkeypatch.setattr(StatusHandlers, "status_report", lambda _: status)
    monkeypatch.setattr(worker, "tls_context", read_ca := Mock())
    monkeypatch.setattr(webhook_client.WebhookClient, "post", post := Mock())
    with running(tmp_path, "alerts.webhooks=ntfy https://127.0.0.1:1/a"):
        until(lambda: read_ca.called)
        status["verdict"] = "lost"
        until(lambda: post.called)
    assert read_ca.call_count == 1


def test_a_command_that_hangs_is_killed_and_reaped(monkeypatch):
    monkeypatch.setattr(worker, "TIMEOUT_S", 0.1)
    monkeypatch.setattr(worker, "_wait", wait := Mock(wraps=worker._wait))
    targets = worker.Targets(load(None, ["alerts.command=sleep 60"], {}))
    assert "timed out" in targets.deliver("command", Alert("test", "healthy", True, "a", []))
    until(lambda: not Path(f"/proc/{wait.call_args.args[0]}").exists())
