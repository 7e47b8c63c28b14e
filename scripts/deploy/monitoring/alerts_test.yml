# Tests of the alerts for faults that take too long to make. `scripts/checks/alerts` runs them with
# promtool. `scripts/checks/alerts --faults` tests the other alerts with real faults.
#
# node-1 has a fault, and node-2 is healthy.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  - interval: 1m
    input_series:
      # The disk is too slow: the node rejects three writes a minute.
      - series: quorate_disk_backlog_rejections_total{instance="node-1"}
        values: 0+3x120
      - series: quorate_disk_backlog_rejections_total{instance="node-2"}
        values: 7x120
      # A partition was last compared with another replica 100 minutes ago.
      - series: quorate_exchange_age_max_seconds{instance="node-1"}
        values: 0+60x120
      - series: quorate_exchange_age_max_seconds{instance="node-2"}
        values: 30x120
      # A pass of garbage collection has been due for 100 minutes.
      - series: quorate_gc_backlog_age_seconds{instance="node-1"}
        values: 0+60x120
      - series: quorate_gc_backlog_age_seconds{instance="node-2"}
        values: 200x120
      # node-1 has 256 MiB of hints for node-3, and rejects more.
      - series: quorate_hints_pending_bytes{instance="node-1", peer="node-3"}
        values: 268435456x120
      - series: quorate_hints_rejected_total{instance="node-1"}
        values: 0+3x120
      # A partition of node-1 is much larger than its others.
      - series: quorate_partition_max_bytes{instance="node-1"}
        values: 5368709120x120
      - series: quorate_warning{instance="node-1", code="large_partition", severity="warning"}
        values: 1x120
      - series: quorate_partition_max_bytes{instance="node-2"}
        values: 2147483648x120
      - series: quorate_warning{instance="node-2", code="large_partition", severity="warning"}
        values: 0x120
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 100m
        exp_samples:
          - labels: '{alertname="QuorateDiskSlow", instance="node-1"}'
            value: 1
          - labels: '{alertname="QuorateGcBacklog", instance="node-1"}'
            value: 1
          - labels: '{alertname="QuorateHintsFull"}'
            value: 1
          - labels: '{alertname="QuoratePartitionTooLarge", instance="node-1"}'
            value: 1
          - labels: '{alertname="QuorateRepairOverdue", instance="node-1"}'
            value: 1

  # node-1 is flapping, and misses scrapes. node-2 has two short stalls.
  - interval: 1m
    input_series:
      - series: quorate_unhealthy{instance="node-1"}
        values: 1 1 stale 0 1 stale 1 1 0 1 stale
      - series: quorate_unhealthy{instance="node-2"}
        values: 0 0 0 0 0 1 0 0 0 0 1
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateNodeUnhealthy", instance="node-1"}'
            value: 1

  # The CA has 60 days left after 30 minutes. It is rotated on the node after an hour, and on
  # gateway-1 after two. gateway-2 has not connected.
  - interval: 1m
    input_series:
      - series: quorate_ca_expiration_timestamp_seconds{instance="node-1"}
        values: 5185800x60 315360000x70
      - series: quorate_ca_expiration_timestamp_seconds{instance="gateway-1"}
        values: 5185800x120 315360000x10
      - series: quorate_ca_expiration_timestamp_seconds{instance="gateway-2"}
        values: 0x130
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - labels: '{alertname="QuorateCaExpiring"}'
            value: 1
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - labels: '{alertname="QuorateCaExpiring"}'
            value: 1
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 130m
        exp_samples: []

  # The latest backup is partial for an hour, and the next one is complete.
  - interval: 1m
    input_series:
      - series: quorate_backup_missing_buckets{instance="node-1"}
        values: 2x60 0x10
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - labels: '{alertname="QuorateBackupFailing"}'
            value: 1
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples: []

  # The latest backup began 25 hours ago.
  - interval: 1m
    input_series:
      - series: quorate_backup_last_timestamp_seconds{instance="node-1"}
        values: 60x1500
      - series: quorate_backup_last_timestamp_seconds{instance="node-2"}
        values: 0x1500
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - labels: '{alertname="QuorateBackupFailing"}'
            value: 1

  # node-1 is overloaded, and has a warning of a later version. node-2 is overloaded only briefly.
  # Both report the same problems of the cluster. Everything ends after 20 minutes.
  - interval: 1m
    input_series:
      - series: quorate_warning{instance="node-1", code="node_overloaded", severity="warning"}
        values: 1x20 0x10
      - series: quorate_warning{instance="node-1", code="new", severity="critical"}
        values: 1x20 0x10
      - series: quorate_warning{instance="node-2", code="node_overloaded", severity="warning"}
        values: 0x8 1x3 0x20
      - series: quorate_warning{instance="node-1", code="under_replicated", severity="warning"}
        values: 1x20 0x10
      - series: quorate_warning{instance="node-2", code="under_replicated", severity="warning"}
        values: 1x20 0x10
      - series: quorate_warning{instance="node-1", code="shared_host", severity="warning"}
        values: 1x20 0x10
      - series: quorate_warning{instance="node-2", code="shared_host", severity="warning"}
        values: 1x20 0x10
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: >-
              {alertname="QuorateNodeWarning", code="node_overloaded", instance="node-1",
              severity="warning"}
            value: 1
          - labels: >-
              {alertname="QuorateNodeWarning", code="new", instance="node-1", severity="critical"}
            value: 1
          - labels: >-
              {alertname="QuorateClusterWarning", code="under_replicated", severity="warning"}
            value: 1
          - labels: '{alertname="QuorateClusterWarning", code="shared_host", severity="warning"}'
            value: 1
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []

  # Warnings raise their dedicated alerts, and no others. The disk of node-2 also rejects writes.
  - interval: 1m
    input_series:
      - series: quorate_warning{instance="node-1", code="node_inactive", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="disk_space_low", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="disk_slow", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="corrupt_records", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="hints_full", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="backup_degraded", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="region_link_saturated", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-1", code="clock_fault", severity="critical"}
        values: 1x40
      - series: quorate_warning{instance="node-2", code="disk_slow", severity="warning"}
        values: 1x40
      - series: quorate_warning{instance="node-2", code="node_recovering", severity="warning"}
        values: 1x40
      - series: quorate_disk_backlog_rejections_total{instance="node-2"}
        values: 0+3x40
      - series: quorate_disk_free_bytes{instance="node-1"}
        values: 1000x40
      - series: quorate_disk_reserve_bytes{instance="node-1"}
        values: 10x40
      - series: quorate_hints_pending_bytes{instance="node-1", peer="node-3"}
        values: 1000x40
      - series: quorate_region_replication_lag_seconds{instance="node-1", to_region="us"}
        values: 9x40
      - series: quorate_region_replication_lag_seconds{instance="node-1", to_region="ap"}
        values: 1x40
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - labels: '{alertname="QuorateNodeNotReady", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateNodeNotReady", instance="node-2", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateDiskNearlyFull", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateDiskSlow", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateDiskSlow", instance="node-2", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateDiskCorrupt", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateClockSkew", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateHintsFull", peer="node-3", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateBackupFailing", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateHighReplicationLag", to_region="us", severity="warning"}'
            value: 1

  # node-2 takes a long backup, which node-1 considers overdue. It fails after 40 minutes.
  - interval: 1m
    input_series:
      - series: quorate_warning{instance="node-1", code="backup_overdue", severity="warning"}
        values: 1x80
      - series: quorate_warning{instance="node-2", code="backup_overdue", severity="warning"}
        values: 0x80
      - series: quorate_backup_running{instance="node-2"}
        values: 1x40 0x40
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: []
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - labels: '{alertname="QuorateBackupFailing", severity="warning"}'
            value: 1

  # The nodes are 100 seconds ahead of Prometheus. node-1 is another 6 seconds ahead, and node-2
  # another 5. node-6 rejects writes, because no other machine has confirmed its clock.
  - interval: 1m
    input_series:
      - series: quorate_clock_timestamp_seconds{instance="node-1"}
        values: 106+60x10
      - series: quorate_clock_timestamp_seconds{instance="node-2"}
        values: 105+60x10
      - series: quorate_clock_timestamp_seconds{instance="node-3"}
        values: 100+60x10
      - series: quorate_clock_timestamp_seconds{instance="node-4"}
        values: 100+60x10
      - series: quorate_clock_timestamp_seconds{instance="node-5"}
        values: 100+60x10
      - series: quorate_rejected_total{instance="node-6", reason="clock_skew"}
        values: 0+3x10
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateClockSkew", instance="node-1", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateClockSkew", instance="node-6", severity="warning"}'
            value: 1

  # Of two nodes, node-1 is 6 seconds behind. The clock of Prometheus breaks the tie.
  - interval: 1m
    input_series:
      - series: quorate_clock_timestamp_seconds{instance="node-1"}
        values: -6+60x10
      - series: quorate_clock_timestamp_seconds{instance="node-2"}
        values: 0+60x10
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateClockSkew", instance="node-1", severity="warning"}'
            value: 1

  # node-1 has another secret and an old layout for 20 minutes.
  - interval: 1m
    input_series:
      - series: quorate_secret_mismatch_peers{instance="node-1"}
        values: 2x20 0x10
      - series: quorate_secret_mismatch_peers{instance="node-2"}
        values: 1x20 0x10
      - series: quorate_layout_version{instance="node-1"}
        values: 1x20 2x10
      - series: quorate_layout_version{instance="node-2"}
        values: 2x30
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateSecretMismatch", severity="critical"}'
            value: 1
          - labels: '{alertname="QuorateLayoutOutdated", instance="node-1", severity="warning"}'
            value: 1
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  # A rolling restart changes a setting, and takes 90 minutes. It omits node-2, which never finishes
  # catching up. Hints remain for node-2, and for node-3, which is not up.
  - interval: 1m
    input_series:
      - series: quorate_uptime_seconds{instance="node-1"}
        values: 60x90 120+60x80
      - series: quorate_cluster_setting{instance="node-1", setting="max_siblings", value="32"}
        values: 1x170
      - series: quorate_cluster_setting{instance="node-2", setting="max_siblings", value="64"}
        values: 1x170
      - series: quorate_warning{instance="node-2", code="node_catching_up", severity="warning"}
        values: 1x170
      - series: quorate_node_info{instance="node-2", name="node-2"}
        values: 1x170
      - series: quorate_hints_pending{instance="node-1", peer="node-2"}
        values: 0x90 7x80
      - series: quorate_hints_pending{instance="node-1", peer="node-3"}
        values: 7x170
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples: []
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 170m
        exp_samples:
          - labels: >-
              {alertname="QuorateSettingsMismatch", setting="max_siblings", severity="warning"}
            value: 1
          - labels: '{alertname="QuorateNodeCatchingUp", instance="node-2", severity="warning"}'
            value: 1
          - labels: '{alertname="QuorateHintsPending", peer="node-2", severity="warning"}'
            value: 1

  # The external label replaces the start of each runbook link. alerts_machines_test.yml covers the
  # default.
  - interval: 1m
    external_labels: {quorate_docs_url: "http://localhost/quorate/"}
    input_series:
      - series: quorate_secret_mismatch_peers{instance="node-1"}
        values: 1x10
    alert_rule_test:
      - alertname: QuorateSecretMismatch
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The cluster secret differs between nodes
              description: >-
                Nodes have different `secret` files, so they reject each other's contexts.
                `quorate status` names the nodes to correct.
              runbook_url: http://localhost/quorate/docs/reference/warnings.md#clocks-and-security
