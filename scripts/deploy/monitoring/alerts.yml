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
            Only {{ $value }} nodes are ready. Quorum requests are failing.
          runbook_url: docs/operating/failures.md#quorum-loss

      - alert: QuorateHighErrorRate
        # Rejections for which the client is the reason do not count.
        expr: >-
          (
            sum by (instance) (rate(quorate_rejected_total{
              reason!~"malformed|bad_context|invalid_argument|too_.*|siblings_too_large",
              reason!~"not_found|permission_denied",
              reason!~"condition_failed|conflict|change_blocked|bucket_.*|session_not_satisfied"
            }[5m]))
            + sum by (instance) (rate(quorate_requests_total{outcome="quorum_timeout"}[5m]))
          )
          / sum by (instance) (rate(quorate_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: High request failure rate on {{ $labels.instance }}
          description: >-
            {{ $value | humanizePercentage }} of client requests to
            {{ $labels.instance }} were rejected or timed out in the last 5 minutes.
          runbook_url: docs/operating/failures.md#failed-requests

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is down
          description: >-
            Prometheus cannot scrape {{ $labels.instance }}. Other nodes are serving its requests.
          runbook_url: docs/operating/failures.md#node-down

      - alert: QuorateNodeNotReady
        expr: quorate_ready == 0 or quorate_partitions_recovering > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is not ready
          description: >-
            {{ $labels.instance }} is up but rejecting some requests, because of a failed or stalled
            disk, too few reachable peers, or data recovery.
          runbook_url: docs/operating/failures.md#node-not-ready

      - alert: QuorateNodeUnhealthy
        # A flapping node misses scrapes, and a slow one may recover between relapses.
        expr: avg_over_time(quorate_unhealthy[5m]) > 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is unhealthy
          description: >-
            {{ $labels.instance }} is much slower than its peers, is flapping, or has a stalled
            disk. Do not restart other nodes.
          runbook_url: docs/operating/failures.md#unhealthy-node

      - alert: QuorateNodePartitioned
        # If a node is down, QuorateNodeDown reports it.
        expr: quorate_peers_up < quorate_peers unless on () up{job="quorate"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has unreachable peers
          description: >-
            {{ $labels.instance }} is connected to only {{ $value }} peers, although all
            nodes are up.
          runbook_url: docs/operating/failures.md#network-partition

      - alert: QuorateDiskNearlyFull
        expr: >-
          quorate_disk_free_bytes >= 0
          and quorate_disk_free_bytes < 2 * quorate_disk_reserve_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Low disk space on {{ $labels.instance }}
          description: >-
            Only {{ $value | humanize1024 }}B free on {{ $labels.instance }}. The node stops storing
            values when free space drops below disk_reserve.
          runbook_url: docs/operating/failures.md#low-disk-space

      - alert: QuorateDiskSlow
        expr: rate(quorate_disk_backlog_rejections_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Slow disk on {{ $labels.instance }}
          description: >-
            {{ $labels.instance }} is rejecting writes because its disk backlog is full.
          runbook_url: docs/operating/failures.md#slow-disk

      - alert: QuorateDiskCorrupt
        expr: increase(quorate_corrupt_records_found_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Data corruption on {{ $labels.instance }}
          description: >-
            {{ $labels.instance }} found corrupt records in the last hour and is repairing them from
            other replicas.
          runbook_url: docs/operating/failures.md#corrupt-records

      - alert: QuorateGcBacklog
        expr: quorate_gc_backlog_age_seconds > 3600
        labels:
          severity: warning
        annotations:
          summary: Tombstone garbage collection on {{ $labels.instance }} is behind
          description: >-
            Garbage collection on {{ $labels.instance }} is overdue by
            {{ $value | humanizeDuration }}. Deleted and expired keys are not fully reclaimed.
          runbook_url: docs/operating/maintenance.md#tombstone-garbage-collection

      - alert: QuorateHintsFull
        expr: >-
          sum by (peer) (quorate_hints_pending_bytes) > 0
          and on () sum(increase(quorate_hints_rejected_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Hint storage for {{ $labels.peer }} is full
          description: >-
            Peers hold {{ $value | humanize1024 }}B of hints for {{ $labels.peer }} after a long
            outage and are rejecting new hints. Writes get fewer acknowledgements and may fail.
          runbook_url: docs/operating/maintenance.md#hints

      - alert: QuorateRepairOverdue
        expr: quorate_exchange_age_max_seconds > 3600 unless on () up{job="quorate"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Anti-entropy is stalled on {{ $labels.instance }}
          description: >-
            {{ $labels.instance }} has not compared one of its partitions with another replica for
            {{ $value | humanizeDuration }}. Inconsistencies are not being repaired.
          runbook_url: docs/operating/maintenance.md#repair

      - alert: QuorateClockSkew
        expr: increase(quorate_rejected_total{reason="clock_skew"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Clock skew on {{ $labels.instance }}
          description: >-
            {{ $labels.instance }} is rejecting timestamped writes because its clock skew exceeds
            30 minutes.
          runbook_url: docs/operating/failures.md#clock-skew

      - alert: QuorateCertificateExpiring
        # A timer that renews certificates once a day needs up to a day.
        expr: time() > quorate_certificate_renewal_timestamp_seconds
        for: 25h
        labels:
          severity: warning
        annotations:
          summary: Certificate renewal overdue on {{ $labels.instance }}
          description: >-
            The certificate for {{ $labels.instance }} is due for renewal. Once it expires, the
            node cannot connect to its peers.
          runbook_url: docs/operating/certificates.md#renew-certificates

      - alert: QuorateCaExpiring
        # One alert for all nodes and gateways. A gateway reports 0 until it has connected.
        expr: min(quorate_ca_expiration_timestamp_seconds > 0) - time() < 60 * 86400
        labels:
          severity: warning
        annotations:
          summary: The cluster CA expires in {{ $value | humanizeDuration }}
          description: >-
            All certificates of this CA expire with it, even if they are renewed. Rotate the CA.
            quorate_ca_expiration_timestamp_seconds shows which nodes and gateways still use it.
          runbook_url: docs/operating/certificates.md#rotate-the-ca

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
          summary: Backups are failing or incomplete
          description: >-
            Backups have failed on all nodes for 30 minutes, or the latest backup is partial or
            started more than a day ago.
          runbook_url: docs/operating/backups.md#scheduled-backups

      - alert: QuorateHighReplicationLag
        expr: max by (from_region, to_region) (quorate_region_replication_lag_seconds) > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: High replication lag from {{ $labels.from_region }} to {{ $labels.to_region }}
          description: >-
            Region {{ $labels.to_region }} is {{ $value | humanizeDuration }} behind region
            {{ $labels.from_region }}.
          runbook_url: docs/operating/regions.md#region-isolation

      - alert: QuoratePartitionTooLarge
        expr: >-
          quorate_partition_max_bytes > 1024 * 1024 * 1024
          and quorate_partition_max_bytes > 4 * quorate_partition_average_bytes
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Oversized partition on {{ $labels.instance }}
          description: >-
            A partition on {{ $labels.instance }} has {{ $value | humanize1024 }}B, more than four
            times the average. This is usually caused by a very large key group.
          runbook_url: docs/operating/maintenance.md#large-groups
