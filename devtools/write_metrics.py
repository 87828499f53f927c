"""`python -m devtools.write_metrics` prints docs/METRICS.md."""

import textwrap

from p2pfs import metrics

HEADER = """\
# Metrics

<!-- Written by `make reference` from p2pfs/metrics.py; a test keeps it equal. -->

[Monitoring](MONITORING.md#use-prometheus-and-grafana) says how to collect them. Counters begin at 0 with each start.
The standard process metrics begin with `p2pfs_process_`.

The label `door` is the caller: another node (`member`), a local program or HTTP request (`local`), a client with a
certificate (`client`), or a joining machine (`guest`). The label `room` is the route, such as `ipfs`, `s3` or
`website`. The HTTP metrics are the sums of all gateway processes, which report once a second.

"""
INVESTIGATE_IF = {
    **dict.fromkeys((
        "greenlet_failures", "blocks_corrupt", "single_blocks", "silent_blocks", "lost_blocks", "failed_disks",
        "raft_unavailable", "mirror_failed", "mirror_mass_deletion", "problems", "disk_fails", "quarantined_blocks",
        "webhook_failing",
    ), "it is not 0"),
    **dict.fromkeys((
        "left_bytes", "stripe_left_bytes", "pending_conversions", "raft_lag_entries", "disk_short_blocks",
        "disk_pending_shards",
    ), "it does not fall"),
    **dict.fromkeys(("free_bytes", "disk_free_bytes"), "it is low"),
    **dict.fromkeys(("mirror_complete_timestamp_seconds", "mirrored_timestamp_seconds"), "it is old"),
    "refused_connections": "it rises",
    "requests": "the outcome is INTERNAL, BUSY or CORRUPT",
    "request_seconds": "the 95th percentile of a verb rises",
    "connections": "it nears `p2pfs_max_connections`",
    "hub_delay_seconds": "it is often over 0.1, which means too little CPU",
    "spool_losses": "it rises: raise `[node] spool`, or free space in the data directory",
    "blocks_sent": "the outcome is not OK",
    "blocks_fetched": "the outcome is not OK",
    "hedges": "it is high relative to the fetched blocks, which means a slow node",
    "blocks_repaired": "it is high although no member has changed",
    "audit_end_seconds": "it is older than `p2pfs_audit_interval_seconds`",
    "below_blocks": "it stays above 0 for longer than a repair takes",
    "stripes": "not all are `healthy`",
    "replicas_possible": "it is below `p2pfs_replicas_wanted`",
    "members": "any is `dead`",
    "pins": "it differs between nodes for minutes",
    "tombstones": "it nears `p2pfs_max_pins`, together with the pins",
    "raft_is_leader": "it is 0 on all nodes although there are voters",
    "raft_is_voter": "its sum is below `p2pfs_raft_voters`",
    "disk_state": "a disk is missing, failed, stalled, read-only or unused",
    "scrub_oldest_seconds": "it exceeds `p2pfs_scrub_period_seconds`",
    "clock_apart_seconds": "it exceeds 10",
    "certificate_end_seconds": "it is less than two weeks away",
    "events_pending": "it nears `p2pfs_events_max_pending`",
    "events_dropped": "it rises",
    "s3_requests": "the statuses from 500 rise",
    "s3_errors": "the code is `InternalError` or `SlowDown`",
    "s3_seconds": "the 95th percentile rises",
    "bucket_bytes": "it nears `p2pfs_bucket_quota_bytes`",
    "fullest_quota_ratio": "it nears 1",
    "version_info": "it differs between nodes for long",
}


def to_markdown() -> str:
    """Return the page. It is a list, because a table would be too wide for a terminal."""
    return HEADER + "".join(map(_entry, metrics.table()))


def _entry(metric: metrics.MetricInfo) -> str:
    name = metric.name + "_total" * (metric.type == "counter")
    labels = f"{{{', '.join(metric.labels)}}}" if metric.labels else ""
    text = f"{metric.help}."
    if condition := INVESTIGATE_IF.get(metric.name.removeprefix("p2pfs_")):
        text += f" Investigate if {condition}."
    return f"- `{name}{labels}` ({metric.type})\n{textwrap.indent(textwrap.fill(text, 118), '  ')}\n"


if __name__ == "__main__":
    print(to_markdown(), end="")
