# Alert rules for Prometheus: list this file under `rule_files` (docs/MONITORING.md). `runbook` names the relevant
# section of the manual. Thresholds that depend on a node's configuration come from the node itself.
groups:
  - name: p2pfs
    rules:
      - alert: P2pfsBlocksLost
        expr: sum by (job) (p2pfs_lost_blocks) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "no member has {{ $value }} blocks"
          description: "`p2pfs-cli status` lists the affected files. Store them again (only missing blocks are sent), or restore a disk that had them."
          runbook: docs/RECOVERY.md#blocks-are-corrupt-or-lost

      - alert: P2pfsLastCopies
        expr: sum by (job) (p2pfs_single_blocks + p2pfs_silent_blocks) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} blocks have at most one reachable replica"
          description: "Start the members that are dead (`p2pfs-cli peers`). Run `p2pfs-cli can-stop` before you stop another node."
          runbook: docs/RECOVERY.md#a-node-is-down

      - alert: P2pfsTooFewCopies
        expr: sum by (job) (p2pfs_below_blocks) > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} blocks have been under-replicated for hours"
          description: "Repair starts about 10 minutes after a node dies. `p2pfs-cli status` shows what blocks it, usually a full disk or too few nodes."
          runbook: docs/RECOVERY.md#a-node-is-down

      - alert: P2pfsStripesLost
        expr: sum by (job) (p2pfs_stripes{state="lost"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} stripes cannot be rebuilt"
          description: "`p2pfs-cli status` lists the affected files. Bring back a disk that had their blocks, or store them again."
          runbook: docs/RECOVERY.md#blocks-are-corrupt-or-lost

      - alert: P2pfsStripesAtRisk
        expr: sum by (job) (p2pfs_stripes{state="at-risk"}) + sum by (job) (p2pfs_stripes{state="unreachable"}) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} stripes would not survive another loss, or cannot be read"
          description: "Bring back the nodes and disks that `p2pfs-cli status` names. Run `p2pfs-cli can-stop` before you stop another node."
          runbook: docs/RECOVERY.md#a-data-disk-is-dead

      - alert: P2pfsStripesDegraded
        expr: sum by (job) (p2pfs_stripes{state="degraded"}) > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} stripes have been degraded for hours"
          description: "`p2pfs-cli status` shows how long repair will take, or that there is no spare disk or node to repair onto."
          runbook: docs/RECOVERY.md#a-data-disk-is-dead

      - alert: P2pfsNodeDown
        expr: up{job="p2pfs"} == 0 unless on (job, instance) last_over_time(p2pfs_is_part_time[15d]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "On that machine, run `p2pfs-cli doctor` and `journalctl -u p2pfs-node -p warning`. After 10 minutes its replicas are rebuilt, if there is a spare node."
          runbook: docs/RECOVERY.md#a-node-is-down

      - alert: P2pfsMemberAway
        expr: max by (job) (p2pfs_members{state="dead"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members are dead"
          description: "`p2pfs-cli peers` lists them. Start them, or run `p2pfs-cli forget NAME` for one that will not return. Garbage collection is paused until then."
          runbook: docs/RECOVERY.md#a-node-is-down

      - alert: P2pfsDiskFails
        expr: p2pfs_disk_fails > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} rejects writes"
          description: "`p2pfs-cli peers` shows the error. Check `dmesg` on that machine. Stop the node, repair and mount the disk, and start the node."
          runbook: docs/RECOVERY.md#only-the-data-directory-is-lost

      - alert: P2pfsDiskUnavailable
        expr: p2pfs_disk_state{state=~"missing|failed|stalled|read-only|unused"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the disk {{ $labels.path }} of {{ $labels.instance }} is {{ $labels.state }}"
          description: "The node goes on with its other disks. `p2pfs-cli status` shows the reason and the remedy."
          runbook: docs/RECOVERY.md#a-data-disk-is-dead

      - alert: P2pfsTooFewDisks
        expr: p2pfs_disk_short_blocks > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "blocks have been on too few disks of {{ $labels.instance }} for hours"
          description: "`p2pfs-cli status` says whether they are still being copied, or too few disks work and have free space."
          runbook: docs/OPERATIONS.md#add-a-disk

      - alert: P2pfsKeepersLack
        expr: p2pfs_raft_unavailable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no Raft quorum and cannot read or write buckets"
          description: "`p2pfs-cli status` lists the unreachable voters. Start them, or run `p2pfs-cli forget NAME` for those that will not return. Forgetting most voters may lose the last changes; `forget --dry-run` says since when."
          runbook: docs/RECOVERY.md#buckets-are-unavailable

      - alert: P2pfsDataAtRisk
        expr: p2pfs_problems{verdict="at-risk"} > 0 or p2pfs_problems{verdict="lost"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports a problem with the verdict {{ $labels.verdict }}"
          description: "`p2pfs-cli status` on any node says what is wrong and what to do."
          runbook: docs/MONITORING.md#check-the-health

      - alert: P2pfsNodeProblem
        expr: p2pfs_problems{verdict="degraded"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} problems"
          description: "`p2pfs-cli status` on any node describes them and what to do."
          runbook: docs/MONITORING.md#check-the-health

      - alert: P2pfsS3Errors
        # 501 answers a client that probes for a feature.
        expr: |
          sum by (job, instance) (rate(p2pfs_s3_requests_total{operation!="HealthCheck",status=~"5..",status!="501"}[5m]))
          / sum by (job, instance) (rate(p2pfs_s3_requests_total{operation!="HealthCheck"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its S3 requests"
          description: "`p2pfs_s3_errors_total` has the error codes; `p2pfs-cli status` and the node's log have the cause."
          runbook: docs/MONITORING.md#watch-s3-requests-and-buckets

      - alert: P2pfsBucketNearQuota
        # The second line is for a scrape without a token, which gets no bucket names.
        expr: |
          max by (job, bucket) (p2pfs_bucket_bytes / p2pfs_bucket_quota_bytes) > 0.9
          or on (job) max by (job) (p2pfs_fullest_quota_ratio) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.bucket "a bucket" }} uses {{ $value | humanizePercentage }} of its quota'
          description: "Uploads fail at the quota. Raise it with `p2pfs-cli s3 quota`, or remove objects, old versions and unfinished uploads."
          runbook: docs/MONITORING.md#watch-s3-requests-and-buckets

      - alert: P2pfsWebhookFails
        expr: max by (job, webhook) (p2pfs_webhook_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "events cannot be delivered to the webhook {{ $labels.webhook }}"
          description: "`p2pfs-cli status` gives the reason. Events wait until the backlog is full."
          runbook: docs/RECOVERY.md#events-are-not-delivered

      - alert: P2pfsEventBacklog
        expr: max by (job) (p2pfs_events_pending) / max by (job) (p2pfs_events_max_pending) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backlog of a webhook is {{ $value | humanizePercentage }} full"
          description: "Its receiver is down or too slow; `p2pfs_events_pending` names it. Repair it, or raise `[s3] webhook_backlog`."
          runbook: docs/RECOVERY.md#events-are-not-delivered

      - alert: P2pfsEventsDropped
        expr: max by (job, webhook) (increase(p2pfs_events_dropped_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "events for the webhook {{ $labels.webhook }} were dropped"
          description: "Its backlog was full. Once the receiver works again, it has to list its buckets to catch up."
          runbook: docs/RECOVERY.md#events-are-not-delivered

      - alert: P2pfsLedgerLags
        expr: p2pfs_raft_lag_entries > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the ledger of {{ $labels.instance }} is {{ $value }} entries behind the leader's"
          description: "Its disk or its network is too slow: `p2pfs-cli doctor` says which."
          runbook: docs/MONITORING.md#check-the-health

      - alert: P2pfsBadBlocks
        expr: increase(p2pfs_blocks_corrupt_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found corrupt blocks"
          description: "They are fetched again from other replicas. Check the disk (`dmesg`, `smartctl`); if it is failing, run `p2pfs-cli drain`."
          runbook: docs/RECOVERY.md#blocks-are-corrupt-or-lost

      - alert: P2pfsDiskFull
        expr: p2pfs_free_bytes / (p2pfs_free_bytes + p2pfs_stored_bytes) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} free space"
          description: "Add a node, remove data, or raise `[storage] max_size`. While the node is full, other nodes store its new blocks."
          runbook: docs/RECOVERY.md#there-is-no-space-left

      - alert: P2pfsDiskFillsSoon
        expr: |
          predict_linear(p2pfs_free_bytes[1d], 7 * 86400) < 0
          and p2pfs_free_bytes / (p2pfs_free_bytes + p2pfs_stored_bytes) < 0.4
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will be full within a week at the current rate"
          description: "Add capacity. A new node receives its share automatically."
          runbook: docs/RECOVERY.md#there-is-no-space-left

      - alert: P2pfsScrubBehind
        expr: p2pfs_scrub_oldest_seconds > 1.1 * p2pfs_scrub_period_seconds
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has blocks that were not verified within scrub_period"
          description: "The disk is too slow or is failing; search the log for `could not be verified`. Run `p2pfs-cli scrub --wait`, or raise `[storage] scrub_period`."
          runbook: docs/RECOVERY.md#blocks-are-corrupt-or-lost

      - alert: P2pfsNoAudit
        expr: time() - (p2pfs_audit_end_seconds > 0 or p2pfs_process_start_time_seconds) > 3 * p2pfs_audit_interval_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not completed an audit for {{ $value | humanizeDuration }}"
          description: "Missing blocks on this node go unnoticed. `p2pfs-cli status` shows the progress; `p2pfs-cli audit --wait` and the log show errors."
          runbook: docs/MONITORING.md#check-the-health

      - alert: P2pfsClockApart
        expr: p2pfs_clock_apart_seconds > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the clocks of {{ $labels.instance }} and another member differ by {{ $value | humanizeDuration }}"
          description: "`p2pfs-cli doctor` names the node with the wrong clock. Run NTP on it. Garbage collection pauses at a skew of one minute."
          runbook: docs/RECOVERY.md#a-clock-is-wrong

      - alert: P2pfsMirrorBehind
        # The time is 0 until the first copy is complete. Raise this limit and the next for an `--interval` of hours.
        expr: time() - max by (job, mirror) (p2pfs_mirror_complete_timestamp_seconds) > 3 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the mirror {{ $labels.mirror }} has no complete copy from the last hours"
          description: "`p2pfs-cli mirror ls {{ $labels.mirror }}` says why: the source does not answer, this cluster is full, something cannot be copied, or the first copy still runs."
          runbook: docs/MIRROR.md#watch-it

      - alert: P2pfsNotMirrored
        expr: time() - max by (job, mirror) (p2pfs_mirrored_timestamp_seconds) > 3 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mirror }} last mirrored this cluster {{ $value | humanizeDuration }} ago"
          description: "Run `p2pfs-cli status` at the mirror. If it is gone for good, revoke its certificate here."
          runbook: docs/MIRROR.md#watch-it

      - alert: P2pfsMirrorMassDeletion
        expr: max by (job, mirror) (p2pfs_mirror_mass_deletion) > 0
        labels: {severity: critical}
        annotations:
          summary: "the source of the mirror {{ $labels.mirror }} has deleted or overwritten much of its data"
          description: "The mirror still has it: see `p2pfs-cli mirror ls --removed {{ $labels.mirror }}`. Only if that was intended, run `p2pfs-cli mirror ack {{ $labels.mirror }}`."
          runbook: docs/RECOVERY.md#get-an-earlier-state-from-a-mirror

      - alert: P2pfsCertificateEnds
        expr: p2pfs_certificate_end_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.instance }} ({{ $labels.of }}) expires in {{ $value | humanizeDuration }}"
          description: "`cluster`: replace the files of `[cluster] tls_cert`, or restart a node that issues its own. `https`: replace those of `[gateway] tls_cert`."
          runbook: docs/SECURITY.md#renew-a-certificate

      - alert: P2pfsCatalogFull
        expr: (p2pfs_pins + p2pfs_tombstones) / p2pfs_max_pins > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the catalog of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: "Stores fail once it is full. Raise `[storage] max_pins` on every node and reload them, or remove pins."
          runbook: docs/RECOVERY.md#there-is-no-space-left

      - alert: P2pfsConnectionsFull
        expr: p2pfs_connections / p2pfs_max_connections > 0.9 or p2pfs_process_open_fds / p2pfs_process_max_fds > 0.9 and p2pfs_connections
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to its limit of connections or open files"
          description: "Further connections are refused and counted in `p2pfs_refused_connections_total`. Raise `[node] max_connections`, or the unit's LimitNOFILE."
          runbook: docs/RECOVERY.md#connections-are-refused

      - alert: P2pfsNodeSlow
        expr: histogram_quantile(0.95, sum by (job, instance, le) (rate(p2pfs_hub_delay_seconds_bucket[10m]))) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the event loop of {{ $labels.instance }} lags by {{ $value | humanizeDuration }}"
          description: "The node is short of CPU or memory, and other members may declare it dead. Check `top`; `kill -USR1` makes the node log its running tasks."
          runbook: docs/OPERATIONS.md#size-a-machine

      - alert: P2pfsBug
        # The first error creates the series, which `increase` does not count.
        expr: |
          increase(p2pfs_requests_total{outcome="INTERNAL"}[1h]) > 0
          or p2pfs_requests_total{outcome="INTERNAL"} unless p2pfs_requests_total{outcome="INTERNAL"} offset 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had an internal error in {{ $labels.verb }}"
          description: "The log has the traceback: `journalctl -u p2pfs-node -p err`. Please report it."
          runbook: docs/MONITORING.md#read-the-nodes-log
