# Alerts for a Quorate cluster. Prometheus must scrape its nodes as the job `quorate`, and no other
# cluster (docs/operating/monitoring.md#alerts). Severities:
#
#   critical  Clients get errors. Act at once.
#   warning   The cluster still responds to its clients. Act within a day.
#
# The label `instance` is the address at which Prometheus scrapes a node. Each `runbook_url` is a
# path in the repository. To make it a link, put the address of your copy of the guides before it.
groups:
  - name: quorate
    rules:
      - alert: QuorateMostNodesNotReady
        expr: (sum(quorate_ready) or vector(0)) < count(up{job="quorate"}) / 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Most nodes are down or not ready
          description: >-
            Only {{ $value }} nodes are ready. Requests that need a quorum fail.
          runbook_url: docs/operating/failures.md#two-of-three-nodes-are-down

      - alert: QuorateHighErrorRate
        # Rejections for which the client is the reason do not count.
        expr: >-
          (
            sum by (instance) (rate(quorate_rejected_total{
              reason!~"malformed|bad_context|impossible|too_.*|siblings_too_large|not_.*",
              reason!~"condition_failed|conflict|change_blocked|bucket_.*|session_not_satisfied"
            }[5m]))
            + sum by (instance) (rate(quorate_requests_total{outcome="quorum_timeout"}[5m]))
          )
          / sum by (instance) (rate(quorate_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Requests to {{ $labels.instance }} fail
          description: >-
            {{ $value | humanizePercentage }} of the requests of clients to
            {{ $labels.instance }} were rejected or timed out in the last 5 minutes.
          runbook_url: docs/operating/failures.md#requests-fail

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is down
          description: >-
            {{ $labels.instance }} does not respond to Prometheus. The other nodes take its requests.
          runbook_url: docs/operating/failures.md#a-node-is-down

      - alert: QuorateNodeNotReady
        expr: quorate_ready == 0 or quorate_partitions_recovering > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is not ready
          description: >-
            {{ $labels.instance }} runs, but rejects some requests: its disk has failed or hangs, it
            reaches too few other nodes, or it is recovering lost data.
          runbook_url: docs/operating/failures.md#a-node-is-not-ready

      - alert: QuorateNodeUnhealthy
        # A flapping node misses scrapes, and a slow one may recover between relapses.
        expr: avg_over_time(quorate_unhealthy[5m]) > 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is unhealthy
          description: >-
            {{ $labels.instance }} is much slower than the other nodes, is flapping, or has a disk
            that hangs. Restart no other node.
          runbook_url: docs/operating/failures.md#a-node-is-unhealthy

      - alert: QuorateNodePartitioned
        # If a node is down, QuorateNodeDown reports it.
        expr: quorate_peers_up < quorate_peers unless on () up{job="quorate"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} cannot reach all other nodes
          description: >-
            {{ $labels.instance }} is connected with only {{ $value }} other nodes, although all
            nodes run.
          runbook_url: docs/operating/failures.md#a-node-is-cut-off

      - alert: QuorateDiskNearlyFull
        expr: >-
          quorate_disk_free_bytes >= 0
          and quorate_disk_free_bytes < 2 * quorate_disk_reserve_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full
          description: >-
            Only {{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }}. With
            less than disk_reserve, the node stores no more values.
          runbook_url: docs/operating/failures.md#a-disk-is-nearly-full

      - alert: QuorateDiskSlow
        expr: rate(quorate_disk_backlog_rejections_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is too slow
          description: >-
            {{ $labels.instance }} rejects writes, because more than 128 MiB of writes wait for its
            disk.
          runbook_url: docs/operating/failures.md#a-disk-is-slow

      - alert: QuorateDiskCorrupt
        expr: increase(quorate_corrupt_records_found_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} returns corrupt data
          description: >-
            {{ $labels.instance }} found corrupt records in the last hour, and repairs them from
            other replicas.
          runbook_url: docs/operating/failures.md#a-record-is-corrupt

      - alert: QuorateGcBacklog
        expr: quorate_gc_backlog_age_seconds > 3600
        labels:
          severity: warning
        annotations:
          summary: Tombstone garbage collection on {{ $labels.instance }} is behind
          description: >-
            A pass of garbage collection on {{ $labels.instance }} has been due for
            {{ $value | humanizeDuration }}. Deleted and expired keys keep a part of their space.
          runbook_url: docs/operating/maintenance.md#tombstone-garbage-collection

      - alert: QuorateHintsFull
        expr: >-
          sum by (peer) (quorate_hints_pending_bytes) > 0
          and on () sum(increase(quorate_hints_rejected_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Other nodes store no more writes for {{ $labels.peer }}
          description: >-
            {{ $labels.peer }} has been away for so long that other nodes store
            {{ $value | humanize1024 }}B of writes for it, and reject more. So writes get fewer
            acknowledgements, and can fail.
          runbook_url: docs/operating/maintenance.md#hints

      - alert: QuorateRepairOverdue
        expr: quorate_exchange_age_max_seconds > 3600 unless on () up{job="quorate"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Replicas on {{ $labels.instance }} are not compared
          description: >-
            {{ $labels.instance }} has not compared one of its partitions with another replica for
            {{ $value | humanizeDuration }}. Differences between them are not repaired.
          runbook_url: docs/operating/maintenance.md#repair

      - alert: QuorateClockSkew
        expr: increase(quorate_rejected_total{reason="clock_skew"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The clock of {{ $labels.instance }} is wrong
          description: >-
            {{ $labels.instance }} rejects writes that store the time, because its clock is more
            than 30 minutes off.
          runbook_url: docs/operating/failures.md#the-clock-of-a-machine-is-wrong

      - alert: QuorateCertificateExpiring
        # A timer that renews certificates once a day needs up to a day.
        expr: time() > quorate_certificate_renewal_timestamp_seconds
        for: 25h
        labels:
          severity: warning
        annotations:
          summary: The certificate of {{ $labels.instance }} was not renewed
          description: >-
            The certificate of {{ $labels.instance }} is due for renewal. When it has expired, the
            node cannot connect with others.
          runbook_url: docs/operating/certificates.md#renew-certificates

      - alert: QuorateBackupFailing
        # No node could make a backup, or the latest one is old or partial. If you set
        # backup_interval to more than 12 hours, raise the limit of one day.
        expr: >-
          min(increase(quorate_backup_failures_total[15m])) > 0
          or time() - max(quorate_backup_last_timestamp_seconds > 0) > 86400
          or max(quorate_backup_missing_buckets) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The nodes make no complete backups
          description: >-
            All nodes have failed to make backups for half an hour, or the latest backup lacks
            buckets or began more than a day ago.
          runbook_url: docs/operating/backups.md#backups-on-schedule

      - alert: QuorateHighReplicationLag
        expr: max by (from_region, to_region) (quorate_region_replication_lag_seconds) > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Region {{ $labels.to_region }} lacks writes from {{ $labels.from_region }}
          description: >-
            The data in region {{ $labels.to_region }} is {{ $value | humanizeDuration }} older than
            the data in region {{ $labels.from_region }}.
          runbook_url: docs/operating/regions.md#when-a-region-is-cut-off

      - alert: QuoratePartitionTooLarge
        expr: >-
          quorate_partition_max_bytes > 1024 * 1024 * 1024
          and quorate_partition_max_bytes > 4 * quorate_partition_average_bytes
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A partition on {{ $labels.instance }} is too large
          description: >-
            A partition on {{ $labels.instance }} has {{ $value | humanize1024 }}B, more than four
            times the average. A very large group of keys is the usual reason.
          runbook_url: docs/operating/maintenance.md#large-groups
