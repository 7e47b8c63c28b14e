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
      # A partition has 5 GiB, and the others 1 GiB.
      - series: quorate_partition_max_bytes{instance="node-1"}
        values: 5368709120x120
      - series: quorate_partition_average_bytes{instance="node-1"}
        values: 1073741824x120
      - series: quorate_partition_max_bytes{instance="node-2"}
        values: 2147483648x120
      - series: quorate_partition_average_bytes{instance="node-2"}
        values: 1073741824x120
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
