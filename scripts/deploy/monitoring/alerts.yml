# Alerts for a Quorate cluster. Prometheus must scrape each of its nodes once as the job `quorate`,
# and no other cluster (docs/operating/monitoring.md#alerts). Severities:
#
#   critical  Clients get errors. Act at once.
#   warning   The cluster still responds to its clients. Act within a day.
#
# QuorateClusterWarning and QuorateNodeWarning take their severity from the warning.
#
# A target is a node or a machine, and both kinds can be mixed. The label `instance` is the target's
# address. A machine adds the label `node`, so group and match by both. For a node that has failed
# or hangs, a machine exports only quorate_ready, and therefore no quorate_uptime_seconds.
#
# Each `runbook_url` leads to the guides that the Debian package installs. To link to a copy on the
# web instead, set the external label `quorate_docs_url`
# (docs/operating/monitoring.md#runbook-links).
#
# docs/reference/warnings.md#alerts lists the alert for each warning of `quorate status`.
groups:
  - name: quorate
    rules:
      - alert: QuorateMostNodesNotReady
        # Counts only the scraped nodes, which may be one region. A target that is down counts as
        # the nodes that it had in the last day, or else as one node.
        expr: >-
          (sum(quorate_ready) or vector(0))
          < count(
            quorate_ready
            or (last_over_time(quorate_ready[1d]) and on (instance) up{job="quorate"} == 0)
            or on (instance) up{job="quorate"}
          ) / 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Most nodes are down or not ready
          description: >-
            Only {{ $value }} nodes are ready. Quorum requests or layout changes are failing.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#quorum-loss'

      - alert: QuorateHighErrorRate
        # Rejections for which the client is the reason do not count.
        expr: >-
          (
            sum by (instance, node) (rate(quorate_rejected_total{
              reason!~"malformed|bad_context|invalid_argument|too_.*|siblings_too_large",
              reason!~"not_found|permission_denied",
              reason!~"condition_failed|conflict|change_blocked|bucket_.*|session_not_satisfied"
            }[5m]))
            + sum by (instance, node) (rate(quorate_requests_total{outcome="quorum_timeout"}[5m]))
          )
          / sum by (instance, node) (rate(quorate_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: High request failure rate on {{ or $labels.node $labels.instance }}
          description: >-
            {{ $value | humanizePercentage }} of client requests to
            {{ or $labels.node $labels.instance }} were rejected or timed out in the last 5 minutes.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#failed-requests'

      - alert: QuorateNodeDown
        # quorate_ready without an uptime is a failed or hung node of a running machine.
        expr: up{job="quorate"} == 0 or (quorate_ready unless quorate_uptime_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node or machine {{ or $labels.node $labels.instance }} is down
          description: >-
            {{ or $labels.node $labels.instance }} has failed, hangs or cannot be scraped. Other
            nodes are serving its requests.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#node-down'

      - alert: QuorateNodeNotReady
        expr: >-
          (quorate_ready == 0 and quorate_uptime_seconds)
          or max without (code, severity) (
            quorate_warning{code=~"node_inactive|node_recovering"}
          ) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} is not ready
          description: >-
            {{ or $labels.node $labels.instance }} is up but rejecting some requests, because of a
            failed or stalled disk, too few reachable peers, or data recovery.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#node-not-ready'

      - alert: QuorateNodeUnhealthy
        # A flapping node misses scrapes, and a slow one may recover between relapses.
        expr: avg_over_time(quorate_unhealthy[5m]) > 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} is unhealthy
          description: >-
            {{ or $labels.node $labels.instance }} is much slower than its peers, is flapping, or
            has a stalled disk. Do not restart other nodes.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#unhealthy-node'

      - alert: QuorateNodePartitioned
        # If a node is down, QuorateNodeDown reports it.
        # quorate_ready without an uptime is a failed or hung node of a running machine.
        expr: >-
          quorate_peers_up < quorate_peers
          unless on () (up{job="quorate"} == 0 or (quorate_ready unless quorate_uptime_seconds))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} has unreachable peers
          description: >-
            {{ or $labels.node $labels.instance }} is connected to only {{ $value }} peers, although
            all nodes are up.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#network-partition'

      - alert: QuorateDiskNearlyFull
        expr: >-
          quorate_disk_free_bytes >= 0
          and (
            quorate_disk_free_bytes < 2 * quorate_disk_reserve_bytes
            or max without (code, severity) (quorate_warning{code="disk_space_low"}) == 1
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Low disk space on {{ or $labels.node $labels.instance }}
          description: >-
            Only {{ $value | humanize1024 }}B free on {{ or $labels.node $labels.instance }}. The
            node stops storing values when free space drops below disk_reserve.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#low-disk-space'

      - alert: QuorateDiskSlow
        expr: >-
          rate(quorate_disk_backlog_rejections_total[2m]) > 0
          or max without (code, severity) (quorate_warning{code="disk_slow"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Slow disk on {{ or $labels.node $labels.instance }}
          description: >-
            The disk backlog of {{ or $labels.node $labels.instance }} is full or nearly full. At
            its limit, the node rejects writes.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#slow-disk'

      - alert: QuorateDiskCorrupt
        expr: >-
          increase(quorate_corrupt_records_found_total[1h]) > 0
          or max without (code, severity) (quorate_warning{code="corrupt_records"}) == 1
        labels:
          severity: warning
        annotations:
          summary: Data corruption on {{ or $labels.node $labels.instance }}
          description: >-
            {{ or $labels.node $labels.instance }} has corrupt records, or found some in the last
            hour. It repairs them from other replicas.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#corrupt-records'

      - alert: QuorateGcBacklog
        expr: quorate_gc_backlog_age_seconds > 3600
        labels:
          severity: warning
        annotations:
          summary: Tombstone garbage collection on {{ or $labels.node $labels.instance }} is behind
          description: >-
            Garbage collection on {{ or $labels.node $labels.instance }} is overdue by
            {{ $value | humanizeDuration }}. Deleted and expired keys are not fully reclaimed.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#tombstone-garbage-collection'

      - alert: QuorateHintsFull
        # The warning does not name the peer, so take the one for which the node holds the most.
        expr: >-
          sum by (peer) (
            (
              quorate_hints_pending_bytes > 0
              and on () sum(increase(quorate_hints_rejected_total[5m])) > 0
            )
            or (
              topk by (instance, node) (1, quorate_hints_pending_bytes > 0)
              and on (instance, node) quorate_warning{code="hints_full"} == 1
            )
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Hint storage for {{ $labels.peer }} is full or nearly full
          description: >-
            Peers hold {{ $value | humanize1024 }}B of hints for {{ $labels.peer }} after a long
            outage. At the limit, writes get fewer acknowledgements and may fail.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#hints'

      - alert: QuorateHintsPending
        # The label `peer` is a node's name. A node has quorate_node_info only while it is up.
        expr: >-
          sum by (peer) (quorate_hints_pending) > 0
          and on (peer) label_replace(quorate_node_info, "peer", "$1", "name", "(.*)")
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Hinted handoff to {{ $labels.peer }} is not finishing
          description: >-
            Peers hold {{ $value }} hints for {{ $labels.peer }}, although it has been up for an
            hour. A hint may be the only copy of a write.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#hints'

      - alert: QuorateNodeCatchingUp
        # Every restart causes this warning for a while, also on the peers of the restarted node.
        expr: >-
          max without (code, severity) (quorate_warning{code="node_catching_up"}) == 1
          unless on () quorate_uptime_seconds < 300
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} is still catching up
          description: >-
            {{ or $labels.node $labels.instance }} has been fetching missed writes for an hour. Do
            not stop other nodes.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#repair'

      - alert: QuorateRepairOverdue
        # quorate_ready without an uptime is a failed or hung node of a running machine.
        expr: >-
          quorate_exchange_age_max_seconds > 3600
          unless on () (up{job="quorate"} == 0 or (quorate_ready unless quorate_uptime_seconds))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Anti-entropy is stalled on {{ or $labels.node $labels.instance }}
          description: >-
            {{ or $labels.node $labels.instance }} has not compared one of its partitions with
            another replica for {{ $value | humanizeDuration }}. Inconsistencies are not being
            repaired.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#repair'

      - alert: QuorateClockSkew
        # Compares each node's offset from the clock of Prometheus with the median offset. As in
        # `quorate status`, the observer's clock is one more sample. If the samples split evenly,
        # the median lies halfway between them, so the alert needs twice the skew.
        expr: >-
          abs(
            quorate_clock_timestamp_seconds - timestamp(quorate_clock_timestamp_seconds)
            - scalar(quantile(0.5,
              quorate_clock_timestamp_seconds - timestamp(quorate_clock_timestamp_seconds)
              or vector(0)
            ))
          ) > 5
          or max without (code, severity) (quorate_warning{code="clock_fault"}) == 1
          or max without (reason) (increase(quorate_rejected_total{reason="clock_skew"}[10m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Clock skew on {{ or $labels.node $labels.instance }}
          description: >-
            The clock of {{ or $labels.node $labels.instance }} is off by more than 5 seconds. From
            30 minutes, the node rejects timestamped writes.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/failures.md#clock-skew'

      - alert: QuorateSecretMismatch
        # One alert for the cluster, because both sides report a mismatch, and the node with the
        # wrong secret may not be scraped.
        expr: max(quorate_secret_mismatch_peers) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The cluster secret differs between nodes
          description: >-
            Nodes have different `secret` files, so they reject each other's contexts.
            `quorate status` names the nodes to correct.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/reference/warnings.md#clocks-and-security'

      - alert: QuorateSettingsMismatch
        # Settings differ during the rolling restart that changes them.
        expr: >-
          count by (setting) (count by (setting, value) (quorate_cluster_setting)) > 1
          unless on () quorate_uptime_seconds < 300
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The setting {{ $labels.setting }} differs between nodes
          description: >-
            The nodes use {{ $value }} different values of {{ $labels.setting }}.
            quorate_cluster_setting shows the value of each node.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/reference/warnings.md#nodes'

      - alert: QuorateLayoutOutdated
        expr: quorate_layout_version < scalar(max(quorate_layout_version))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Outdated layout on {{ or $labels.node $labels.instance }}
          description: >-
            {{ or $labels.node $labels.instance }} still uses layout {{ $value }}, so requests
            between it and other nodes fail.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/reference/warnings.md#layout-changes-and-upgrades'

      - alert: QuorateCertificateExpiring
        # A timer that renews certificates once a day needs up to a day.
        expr: time() > quorate_certificate_renewal_timestamp_seconds
        for: 25h
        labels:
          severity: warning
        annotations:
          summary: Certificate renewal overdue on {{ or $labels.node $labels.instance }}
          description: >-
            The certificate for {{ or $labels.node $labels.instance }} is due for renewal. Once it
            expires, the node cannot connect to its peers.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/certificates.md#renew-certificates'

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
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/certificates.md#rotate-the-ca'

      - alert: QuorateBackupFailing
        # No node could make a backup, or the latest one is old or partial. If you set
        # backup_interval to more than 12 hours, raise the limit of one day. Only the node that
        # takes a backup knows that it is running, and so not overdue.
        expr: >-
          min(increase(quorate_backup_failures_total[15m])) > 0
          or time() - max(quorate_backup_last_timestamp_seconds > 0) > 86400
          or max(quorate_backup_missing_buckets) > 0
          or (
            max(quorate_warning{code="backup_overdue"}) == 1
            unless max(quorate_backup_running) == 1
          )
          or max(quorate_warning{code="backup_degraded"}) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Backups are failing or incomplete
          description: >-
            Backups have failed on all nodes for 30 minutes, or the latest backup is partial,
            missing or overdue. `quorate status` shows the cause.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/backups.md#scheduled-backups'

      - alert: QuorateHighReplicationLag
        # The warning does not name the saturated link, so take the node's link with the most lag.
        expr: >-
          max by (from_region, to_region) (
            quorate_region_replication_lag_seconds > 60
            or (
              topk by (instance, node) (1, quorate_region_replication_lag_seconds)
              and on (instance, node) quorate_warning{code="region_link_saturated"} == 1
            )
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: High replication lag from {{ $labels.from_region }} to {{ $labels.to_region }}
          description: >-
            Region {{ $labels.to_region }} is {{ $value | humanizeDuration }} behind region
            {{ $labels.from_region }}.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/regions.md#region-isolation'

      - alert: QuoratePartitionTooLarge
        expr: >-
          quorate_partition_max_bytes
          and on (instance, node) quorate_warning{code="large_partition"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Oversized partition on {{ or $labels.node $labels.instance }}
          description: >-
            A partition on {{ or $labels.node $labels.instance }} has {{ $value | humanize1024 }}B,
            at least four times the average. This is usually caused by a very large key group.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/operating/maintenance.md#large-groups'

      - alert: QuorateClusterWarning
        # Many nodes report each of these warnings, so they share one alert.
        expr: >-
          max by (code, severity) (
            quorate_warning{code=~"bucket_without_replicas|last_region_leaving|duplicate_node"}
            or quorate_warning{code=~"under_replicated|shared_host|machine_required"}
          ) == 1
        for: 5m
        annotations:
          summary: The cluster has the warning {{ $labels.code }}
          description: Run `quorate status` for the details and the remedy.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/reference/warnings.md'

      - alert: QuorateNodeWarning
        # All warnings that have no other alert, including those of later versions.
        expr: >-
          quorate_warning{
            code!~"bucket_without_replicas|last_region_leaving|duplicate_node",
            code!~"under_replicated|shared_host|machine_required",
            code!~"node_not_ready|node_inactive|node_recovering|node_unhealthy|node_catching_up",
            code!~"disk_full|disk_space_low|disk_slow|corrupt_records|hints_full|large_partition",
            code!~"clock_fault|certificate_expiring|ca_expiring|backup_overdue|backup_degraded",
            code!~"region_link_saturated"
          } == 1
        for: 5m
        annotations:
          summary: Node {{ or $labels.node $labels.instance }} has the warning {{ $labels.code }}
          description: Run `quorate status` for the details and the remedy.
          runbook_url: '{{ or $externalLabels.quorate_docs_url "file:///usr/share/doc/quorate/" }}docs/reference/warnings.md'
