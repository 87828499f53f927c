"""Runs every alert rule and every query of the Grafana dashboard in a real Prometheus that scrapes real nodes."""

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Cluster, free_port, wait_until
from devtools.harness.s3 import S3Client, make_key, send
from tests.cluster.operations.alert_rules import DASHBOARD, RULES, rules

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("prometheus"), reason="prometheus is missing")]

VARIABLES = {"$job": "p2pfs", "$instance": ".*", "$__rate_interval": "5m"}
WITHOUT_DATA = {
    "Repair time left", "Disks that are not ok", "P2pfsDiskUnavailable", "P2pfsBug", "P2pfsMirrorBehind",
    "P2pfsNotMirrored", "P2pfsMirrorMassDeletion",
}
"""Their series exist only with a repair, a failed disk, a bug or a mirror. They must still be valid."""


class Prometheus:
    def __init__(self) -> None:
        self.port = free_port()

    def is_ready(self) -> bool:
        with contextlib.suppress(ConnectionError):
            return send(self.port, "GET", "/-/ready").status == 200
        return False

    def get(self, path: str, **query: str) -> Any:
        response = send(self.port, "GET", f"/api/v1/{path}?{urlencode(query)}")
        assert response.status == 200, (query, response.body)
        return json.loads(response.body)["data"]

    def query(self, expr: str) -> list[dict[str, str]]:
        """Return the labels of the series that have a number."""
        for name, value in VARIABLES.items():
            expr = expr.replace(name, value)
        return [it["metric"] for it in self.get("query", query=expr)["result"] if it["value"][1] != "NaN"]


@contextlib.contextmanager
def scraping(cluster: Cluster, certificate: Path) -> Iterator[Prometheus]:
    """Scrape the last node by HTTPS, and the others by HTTP."""
    folder, prometheus = cluster.folder, Prometheus()
    (folder / "token").write_text(cluster[0].cli("token", "--role=read", "--expires=365d").stdout)
    *plain, secure = (node.options["gateway.listen"] for node in cluster)
    (folder / "prometheus.yml").write_text(json.dumps({
        "global": {"scrape_interval": "4s", "evaluation_interval": "2s"}, "rule_files": [str(RULES)],
        "scrape_configs": [{
            "job_name": "p2pfs", "authorization": {"credentials_file": "token"},
            "tls_config": {"ca_file": str(certificate)},
            "static_configs": [{"targets": plain}, {"targets": [secure], "labels": {"__scheme__": "https"}}],
        }],
    }))
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb",
               f"--web.listen-address=127.0.0.1:{prometheus.port}"]
    with (folder / "prometheus.log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as process:
        try:
            wait_until(prometheus.is_ready, 60, "Prometheus is ready")
            yield prometheus
        finally:
            process.kill()


def queries() -> Iterator[tuple[str, str, str]]:
    """Yield the name and expression of each query, and the labels that its legend or message relies on."""
    dashboard = json.loads(DASHBOARD.read_text())
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            yield variable["name"], *re.fullmatch(r"label_values\((.*), (\w+)\)", variable["definition"]).groups()
    for panel in dashboard["panels"]:
        for it in panel.get("targets", []):
            yield panel["title"], it["expr"], " ".join(re.findall(r"{{(\w+)}}", it.get("legendFormat", "")))
    for name, rule in rules().items():
        # With `bool`, a comparison has a result whenever both sides have matching series.
        condition, unless, exception = rule["expr"].partition(" unless ")
        expr = re.sub(r" ([<>]|==) ", r" \1 bool ", condition) + unless + exception
        yield name, expr, " ".join(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))


def test_rules_and_dashboard_have_data(tmp_path: Path) -> None:
    cluster, port = Cluster(tmp_path, 3, s3__webhooks=f"hook http://127.0.0.1:{free_port()}/"), free_port()
    certificate, key = self_signed(tmp_path)
    for node in cluster:
        node.options["gateway.listen"] = f"127.0.0.1:{free_port()}"
    cluster[0].options["s3.listen"] = f"127.0.0.1:{port}"
    (disk := tmp_path / "disk").mkdir()
    cluster[1].options["storage.disks"] = str(disk)
    cluster[2].options |= {"gateway.tls_cert": str(certificate), "gateway.tls_key": str(key)}
    s3, waiting = S3Client([port]), set(queries())

    def lacking() -> set[str]:
        s3("PUT", "/photos/a", bytes(1000))
        s3("GET", "/photos/missing")
        for query in list(waiting):
            _, expr, labels = query
            if any(set(labels.split()) <= it.keys() for it in prometheus.query(expr)):
                waiting.remove(query)
        names = {name for name, _, _ in waiting} - WITHOUT_DATA
        print("without data:", sorted(names))
        return names

    with cluster, scraping(cluster, certificate) as prometheus:
        make_key(cluster[0].control)
        s3("PUT", "/photos")
        cluster[0].cli("s3", "quota", "photos", "1KiB")
        wait_until(lambda: prometheus.query("sum(p2pfs_raft_is_voter) == 3"), 90, "all nodes vote and are scraped")
        of_outages = {"P2pfsS3Errors", "Problems", "Failed requests, by error"}
        wait_until(lambda: lacking() <= of_outages, 60, "the queries have data")
        cluster[1].kill()
        cluster[2].kill()
        wait_until(lambda: not lacking(), 120, "the queries for an outage have data")
        expected = {"P2pfsNodeDown", "P2pfsKeepersLack", "P2pfsBucketNearQuota"}
        wait_until(lambda: expected <= {it["alertname"] for it in prometheus.query("ALERTS")}, 60, "alerts are raised")
        assert prometheus.query("p2pfs_bucket_bytes == 1000 and on (instance) p2pfs_raft_unavailable == 1")
        (group,) = prometheus.get("rules")["groups"]
        assert {it["name"]: it["health"] for it in group["rules"]} == dict.fromkeys(rules(), "ok")
        summaries = [alert["annotations"]["summary"] for it in group["rules"] for alert in it["alerts"]]
        assert [it for it in summaries if "quota" in it] == ["photos uses 97.66% of its quota"]
