"""Tests the metrics of real nodes against the Prometheus alert rules and the Grafana dashboard in conf/."""

import json
import math
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families as families

from devtools.harness.cluster import ROOT, Cluster, wait_until
from p2pfs import Client, metrics
from tests.cluster.operations.alert_rules import DASHBOARD, RULES, rules

METRIC = r"\b(?:p2pfs_\w+|up)\b"

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def expressions() -> Iterator[str]:
    """Yield every PromQL expression of the rules and the dashboard."""
    yield from (rule["expr"] for rule in rules().values())
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        yield from (target["expr"] for target in panel.get("targets", []))


def scrape(cluster: Cluster) -> Samples:
    """One node's metrics as Prometheus gets them."""
    with Client(str(cluster[0].control)) as client:
        text = client.metrics()
    return {(it.name, tuple(sorted(it.labels.items()))): it.value for family in families(text) for it in family.samples}


def fires(expr: str, samples: Samples) -> bool:
    """Evaluate a rule's condition on one scrape. `increase` then means the increase since the node started."""
    def value(match: re.Match[str]) -> str:
        expected = {tuple(pair.replace('"', "").split("=")) for pair in (match[2] or "").split(",") if pair}
        found = [number for (name, labels), number in samples.items() if name == match[1] and expected <= set(labels)]
        return f"({sum(found)!r})" if found else "nan"

    text = re.sub(r"\b(sum|max) by \([^)]*\)", r"\1", expr)
    text = re.sub(r"\[\w+\]| offset \w+| on \(\w+\)", "", text)
    text = re.sub(r"(p2pfs_\w+) > 0 or", r"\1 or", text)  # in PromQL this is a filter, not a condition
    text = re.sub(rf"({METRIC})(?:{{([^}}]*)}})?", value, text).replace("unless", "and not").replace("\n", " ")

    def same(number: float, _: float = 0) -> float:
        return number

    known = dict.fromkeys(("sum", "max", "increase", "predict_linear"), same)
    return bool(eval(text, {"time": time.time, "nan": math.nan, "inf": math.inf, **known}))


def test_rules_and_dashboard_use_existing_metrics(cluster: Cluster) -> None:
    exported = {name for name, _ in scrape(cluster)} | {"up"}
    exported |= {f"{row.name}{end}" for row in metrics.table() for end in ("", "_total") if row.labels}
    exported |= {f"{row.name}_bucket" for row in metrics.table() if row.type == "histogram"}
    queried = {name for expr in expressions() for name in re.findall(METRIC, expr)}
    assert len(queried) > 30 and queried <= exported


def test_every_alert_has_description_and_runbook() -> None:
    def anchor(title: str) -> str:
        return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")

    for name, rule in rules().items():
        page, _, section = rule["annotations"]["runbook"].partition("#")
        titles = re.findall(r"^#+ (.+)$", (ROOT / page).read_text(), re.M)
        assert section in map(anchor, titles), name
        assert rule["annotations"]["summary"] and rule["annotations"]["description"], name


def test_a_healthy_node_sets_off_no_alert(cluster: Cluster, big_file: Path) -> None:
    cluster[0].cli("store", str(big_file))
    wait_until(lambda: cluster[0].status()["verdict"] == "healthy", 60, "all is well")
    samples = scrape(cluster)
    conditions = {
        name: rule["expr"] for name, rule in rules().items()
        # `up` comes from Prometheus, and a rate needs two scrapes
        if not re.search(r"\bup\b|\brate\(", rule["expr"])
    }
    assert [name for name, expr in conditions.items() if fires(expr, samples)] == []
    for metric, number, alert in (
        ("p2pfs_lost_blocks", 1.0, "P2pfsBlocksLost"), ("p2pfs_free_bytes", 1.0, "P2pfsDiskFull"),
        ("p2pfs_audit_end_seconds", 1e9, "P2pfsNoAudit"), ("p2pfs_scrub_oldest_seconds", math.inf, "P2pfsScrubBehind"),
    ):
        assert fires(conditions[alert], samples | {(metric, ()): number}), alert


def test_traffic_is_counted_by_caller_kind_and_verb(cluster: Cluster, big_file: Path, tmp_path: Path) -> None:
    def counter(name: str, verb: str, entry: str = "local") -> float:
        return scrape(cluster).get((name, (("door", entry), ("verb", verb))), 0.0)

    size = big_file.stat().st_size
    before = counter("p2pfs_received_bytes_total", "STORE")
    cluster[0].cli("store", "--name=counted", str(big_file))
    assert size <= counter("p2pfs_received_bytes_total", "STORE") - before < size + 1000
    before = counter("p2pfs_sent_bytes_total", "FETCH")
    cluster[0].cli("get", "counted", "-o", str(tmp_path / "copy"))
    assert size <= counter("p2pfs_sent_bytes_total", "FETCH") - before < size + 1000
    assert counter("p2pfs_request_seconds_count", "FETCH") >= 1
    with Client(cluster[0].address, tls_dir=cluster[0].data_dir / "client") as client:
        assert sum(map(len, client.read("counted"))) == size
    assert counter("p2pfs_sent_bytes_total", "READ", "client") >= size


# --- promtool ----------------------------------------------------------------------------------------

def promtool(*args: str) -> str:
    done = subprocess.run(["promtool", *args], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool: Debian has it in prometheus")


@pytest.mark.slow
@needs_promtool
def test_promtool_accepts_rules() -> None:
    assert f"{len(rules())} rules found" in promtool("check", "rules", str(RULES))


DAY = 1440
"""Minutes."""
SINCE_START = {
    "audit_end_seconds": "0x600", "process_start_time_seconds": "60x600", "audit_interval_seconds": "3600x600",
}
GETS = 's3_requests_total{operation="GetObject",status='
CASES: tuple[tuple[str, dict[str, str], int, bool], ...] = (
    # the alert, its input series (one value per minute), the evaluation time in minutes, and whether it fires
    ("BlocksLost", {"lost_blocks": "0x5 1x20"}, 12, True),
    ("BlocksLost", {"lost_blocks": "0x5 1x20"}, 8, False),
    ("LastCopies", {"single_blocks": "3x60", "silent_blocks": "0x60"}, 20, True),
    ("TooFewCopies", {"below_blocks": "7x300"}, 190, True),
    ("TooFewCopies", {"below_blocks": "7x60 0x240"}, 190, False),
    ("StripesLost", {'stripes{state="lost"': "1x30"}, 10, True),
    ("StripesAtRisk", {'stripes{state="at-risk"': "0x30", 'stripes{state="unreachable"': "2x30"}, 20, True),
    ("StripesDegraded", {'stripes{state="degraded"': "7x300"}, 190, True),
    ("StripesDegraded", {'stripes{state="degraded"': "7x60 0x240"}, 190, False),
    ("NodeDown", {"up": "1x5 0x20"}, 15, True),
    ("NodeDown", {"up": "1x5 0x2 1x20"}, 15, False),
    ("NodeDown", {"up": "1x5 0x900", "is_part_time": "1x5"}, 800, False),
    ("NodeDown", {"up": "1x5 0x20", "is_part_time": "0x5"}, 15, True),
    ("MemberAway", {'members{state="dead"': "1x30"}, 20, True),
    ("MemberAway", {'members{state="away"': "1x30"}, 20, False),
    ("DiskFails", {"disk_fails": "0x2 1x20"}, 5, True),
    ("DiskUnavailable", {'disk_state{state="read-only"': "1x20"}, 5, True),
    ("DiskUnavailable", {'disk_state{state="draining"': "1x20"}, 5, False),
    ("TooFewDisks", {"disk_short_blocks": "7x300"}, 190, True),
    ("DataAtRisk", {'problems{verdict="lost"': "0x2 1x20"}, 6, True),
    ("DataAtRisk", {'problems{verdict="degraded"': "0x2 1x20"}, 10, False),
    ("NodeProblem", {'problems{verdict="degraded"': "0x2 1x20"}, 10, True),
    ("S3Errors", {f'{GETS}"200"': "0+90x30", f'{GETS}"503"': "0+10x30"}, 20, True),
    ("S3Errors", {f'{GETS}"200"': "0+99x30", f'{GETS}"503"': "0+1x30"}, 20, False),
    ("S3Errors", {f'{GETS}"404"': "0+90x30", f'{GETS}"501"': "0+10x30"}, 20, False),
    ("S3Errors", {'s3_requests_total{operation="HealthCheck",status="503"': "0+10x30"}, 20, False),
    ("BucketNearQuota", {'bucket_bytes{bucket="a"': "95x30", 'bucket_quota_bytes{bucket="a"': "100x30"}, 20, True),
    ("BucketNearQuota", {'bucket_bytes{bucket="a"': "85x30", 'bucket_quota_bytes{bucket="a"': "100x30"}, 20, False),
    ("BucketNearQuota", {"fullest_quota_ratio": "0.95x30"}, 20, True),
    ("KeepersLack", {"raft_unavailable": "0x2 1x20"}, 6, True),
    ("ConnectionsFull", {"connections": "95x20", "max_connections": "100x20"}, 15, True),
    ("WebhookFails", {'webhook_failing{webhook="a"': "0x2 1x20"}, 10, True),
    ("EventBacklog", {'events_pending{webhook="a"': "60x20", "events_max_pending": "100x20"}, 10, True),
    ("EventsDropped", {'events_dropped_total{webhook="a"': "0x5 9x20"}, 10, True),
    ("LedgerLags", {"raft_lag_entries": "5000x20"}, 12, True),
    ("DiskFull", {"free_bytes": "5x60", "stored_bytes": "95x60"}, 20, True),
    ("DiskFillsSoon", {"free_bytes": "1300000-300x2880", "stored_bytes": "8700000+300x2880"}, 2 * DAY, True),
    ("DiskFillsSoon", {"free_bytes": "1300000-10x2880", "stored_bytes": "8700000+10x2880"}, 2 * DAY, False),
    ("ScrubBehind", {"scrub_oldest_seconds": "4000x600", "scrub_period_seconds": "3600x600"}, 400, True),
    ("NoAudit", {"audit_end_seconds": "60x600", "audit_interval_seconds": "3600x600"}, 300, True),
    ("NoAudit", {"audit_end_seconds": "60x99 6000x200", "audit_interval_seconds": "3600x300"}, 270, False),
    ("NoAudit", SINCE_START, 300, True),
    ("NoAudit", SINCE_START, 120, False),
    ("MirrorBehind", {'mirror_complete_timestamp_seconds{mirror="a"': "60x300"}, 250, True),
    ("MirrorBehind", {'mirror_complete_timestamp_seconds{mirror="a"': "0+60x300"}, 250, False),
    ("NotMirrored", {'mirrored_timestamp_seconds{mirror="a"': "60x300"}, 250, True),
    ("NotMirrored", {'mirrored_timestamp_seconds{mirror="a"': "0+60x300"}, 250, False),
    ("MirrorMassDeletion", {'mirror_mass_deletion{mirror="a"': "0x5 1x5 0x5"}, 7, True),
    ("MirrorMassDeletion", {'mirror_mass_deletion{mirror="a"': "0x5 1x5 0x5"}, 14, False),
    ("ClockApart", {"clock_apart_seconds": "30x60"}, 20, True),
    ("CertificateEnds", {'certificate_end_seconds{of="https"': "86400x200"}, 70, True),
    ("CatalogFull", {"pins": "90x60", "tombstones": "5x60", "max_pins": "100x60"}, 20, True),
    ("BadBlocks", {"blocks_corrupt_total": "0x5 1x20"}, 10, True),
    ("Bug", {'requests_total{outcome="INTERNAL",verb="GET"': "_x5 1x200"}, 10, True),
    ("Bug", {'requests_total{outcome="INTERNAL",verb="GET"': "1x200"}, 100, False),
    ("NodeSlow", {'hub_delay_seconds_bucket{le="0.25"': "0+1x60", 'hub_delay_seconds_bucket{le="1.0"': "0+9x60",
                  'hub_delay_seconds_bucket{le="+Inf"': "0+9x60"}, 40, True),
)


def test_every_alert_has_a_case_in_which_it_fires() -> None:
    assert {f"P2pfs{alert}" for alert, _, _, is_fired in CASES if is_fired} == set(rules())


@pytest.mark.slow
@needs_promtool
def test_alerts_fire_when_they_should(cluster: Cluster, tmp_path: Path) -> None:
    def series(name: str, values: str) -> dict[str, str]:
        begin = f"{name}," if "{" in name else f"{name}{{"
        constant = re.sub(r"(?<![-+\d.])([\d.]+)x", r"\1+0x", values)
        return {"series": f'{begin}job="p2pfs",instance="a:4880"}}', "values": constant}

    def case(alert: str, given: list[dict[str, str]], minutes: int, is_fired: bool) -> dict[str, Any]:
        name = f'alertname="P2pfs{alert}",' if alert else ""
        expected = [{"labels": "{}", "value": 1}] if is_fired else []
        return {"interval": "1m", "input_series": given, "promql_expr_test": [
            {"expr": f'count(ALERTS{{{name}alertstate="firing"}}) > bool 0', "eval_time": f"{minutes}m",
             "exp_samples": expected},
        ]}

    cases = []
    for alert, given, minutes, is_fired in CASES:
        whole = {name if name == "up" else f"p2pfs_{name}": values for name, values in given.items()}
        cases.append(case(alert, [series(*one) for one in whole.items()], minutes, is_fired))
    real = [
        series(name + "{" * bool(labels) + ",".join(f'{key}="{text}"' for key, text in labels), f"{value:f}x400")
        for (name, labels), value in scrape(cluster).items() if math.isfinite(value)
    ]
    cases.append(case("", real, 390, False))
    tests = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": cases}
    (tmp_path / "tests.yml").write_text(json.dumps(tests))
    promtool("test", "rules", str(tmp_path / "tests.yml"))
