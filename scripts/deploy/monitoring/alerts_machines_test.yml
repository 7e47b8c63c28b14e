# Tests of the alerts with machines as targets, also mixed with single nodes. db1 and db2 are
# machines, and db3 to db5 are nodes. `scripts/checks/alerts` runs the tests with promtool.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  # db2 has five of the nine nodes, and goes down while most targets are up. After 20 minutes, all
  # targets are down.
  - interval: 1m
    input_series:
      - series: up{instance="db1", job="quorate"}
        values: 1x20 0x20
      - series: up{instance="db3", job="quorate"}
        values: 1x20 0x20
      - series: up{instance="db4", job="quorate"}
        values: 1x20 0x20
      - series: up{instance="db2", job="quorate"}
        values: 1 0x40
      - series: quorate_ready{instance="db2", node="c"}
        values: 1 stale
      - series: quorate_ready{instance="db2", node="d"}
        values: 1 stale
      - series: quorate_ready{instance="db2", node="e"}
        values: 1 stale
      - series: quorate_ready{instance="db2", node="f"}
        values: 1 stale
      - series: quorate_ready{instance="db2", node="g"}
        values: 1 stale
      - series: quorate_ready{instance="db1", node="a"}
        values: 1x20 stale
      - series: quorate_uptime_seconds{instance="db1", node="a"}
        values: 900x20 stale
      - series: quorate_ready{instance="db1", node="b"}
        values: 1x20 stale
      - series: quorate_uptime_seconds{instance="db1", node="b"}
        values: 900x20 stale
      - series: quorate_ready{instance="db3"}
        values: 1x20 stale
      - series: quorate_uptime_seconds{instance="db3"}
        values: 900x20 stale
      - series: quorate_ready{instance="db4"}
        values: 1x20 stale
      - series: quorate_uptime_seconds{instance="db4"}
        values: 900x20 stale
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="QuorateMostNodesNotReady"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db2"}'
            value: 1
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - labels: '{alertname="QuorateMostNodesNotReady"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db1"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db2"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db3"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db4"}'
            value: 1

  # Prometheus scrapes one region, with three of the nine nodes. db4 is never seen, and counts as
  # one node. After 20 minutes, db3 is down too.
  - interval: 1m
    input_series:
      - series: up{instance="db3", job="quorate"}
        values: 1x20 0x20
      - series: up{instance="db4", job="quorate"}
        values: 0x41
      - series: up{instance="db5", job="quorate"}
        values: 1x41
      - series: quorate_ready{instance="db3", job="quorate"}
        values: 1x20 stale
      - series: quorate_ready{instance="db5", job="quorate"}
        values: 1x41
      - series: quorate_peers{instance="db5", job="quorate"}
        values: 8x41
    promql_expr_test:
      - expr: count(ALERTS{alertname="QuorateMostNodesNotReady"})
        eval_time: 15m
        exp_samples: []
      - expr: count(ALERTS{alertname="QuorateMostNodesNotReady", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - labels: '{}'
            value: 1

  # Most targets are down, but they have only two of the five nodes.
  - interval: 1m
    input_series:
      - series: up{instance="db1", job="quorate"}
        values: 1x20
      - series: up{instance="db3", job="quorate"}
        values: 0x20
      - series: up{instance="db4", job="quorate"}
        values: 0x20
      - series: quorate_ready{instance="db1", node="a"}
        values: 1x20
      - series: quorate_uptime_seconds{instance="db1", node="a"}
        values: 900x60
      - series: quorate_ready{instance="db1", node="b"}
        values: 1x20
      - series: quorate_uptime_seconds{instance="db1", node="b"}
        values: 900x60
      - series: quorate_ready{instance="db1", node="c"}
        values: 1x20
      - series: quorate_uptime_seconds{instance="db1", node="c"}
        values: 900x60
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="QuorateNodeDown", instance="db3"}'
            value: 1
          - labels: '{alertname="QuorateNodeDown", instance="db4"}'
            value: 1

  # Node b has failed, which explains the missing peer and the overdue repair of node a for 20
  # minutes. Then b runs, but is not ready.
  - interval: 1m
    input_series:
      - series: up{instance="db1", job="quorate"}
        values: 1x40
      - series: up{instance="db3", job="quorate"}
        values: 1x40
      - series: quorate_ready{instance="db1", node="a"}
        values: 1x40
      - series: quorate_uptime_seconds{instance="db1", node="a"}
        values: 900x60
      - series: quorate_ready{instance="db1", node="b"}
        values: 0x40
      - series: quorate_uptime_seconds{instance="db1", node="b"}
        values: _x21 900x20
      - series: quorate_ready{instance="db3"}
        values: 1x40
      - series: quorate_uptime_seconds{instance="db3"}
        values: 900x60
      - series: quorate_peers{instance="db1", node="a"}
        values: 2x40
      - series: quorate_peers_up{instance="db1", node="a"}
        values: 1x40
      - series: quorate_exchange_age_max_seconds{instance="db1", node="a"}
        values: 4000x40
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="QuorateNodeDown", instance="db1", node="b"}'
            value: 1
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - labels: '{alertname="QuorateNodeNotReady", instance="db1", node="b"}'
            value: 1
          - labels: '{alertname="QuorateNodePartitioned", instance="db1", node="a"}'
            value: 1
          - labels: '{alertname="QuorateRepairOverdue", instance="db1", node="a"}'
            value: 1

  # Node a and db3 fail 2 % of their requests, which the traffic of node b must not hide. Node b has
  # an old layout, and another setting than node a.
  - interval: 1m
    input_series:
      - series: quorate_requests_total{instance="db1", node="a", outcome="ok"}
        values: 0+98x30
      - series: quorate_requests_total{instance="db1", node="a", outcome="quorum_timeout"}
        values: 0+2x30
      - series: quorate_rejected_total{instance="db1", node="a", reason="overloaded"}
        values: 0x30
      - series: quorate_layout_version{instance="db1", node="a"}
        values: 2x30
      - series: quorate_requests_total{instance="db1", node="b", outcome="ok"}
        values: 0+9000x30
      - series: quorate_requests_total{instance="db1", node="b", outcome="quorum_timeout"}
        values: 0+0x30
      - series: quorate_rejected_total{instance="db1", node="b", reason="overloaded"}
        values: 0x30
      - series: quorate_layout_version{instance="db1", node="b"}
        values: 1x30
      - series: quorate_requests_total{instance="db3", outcome="ok"}
        values: 0+98x30
      - series: quorate_requests_total{instance="db3", outcome="quorum_timeout"}
        values: 0+2x30
      - series: quorate_rejected_total{instance="db3", reason="overloaded"}
        values: 0x30
      - series: quorate_layout_version{instance="db3"}
        values: 2x30
      - series: quorate_cluster_setting{instance="db1", node="a", setting="s", value="1"}
        values: 1x30
      - series: quorate_cluster_setting{instance="db1", node="b", setting="s", value="2"}
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - labels: '{alertname="QuorateHighErrorRate", instance="db1", node="a"}'
            value: 1
          - labels: '{alertname="QuorateHighErrorRate", instance="db3"}'
            value: 1
          - labels: '{alertname="QuorateLayoutOutdated", instance="db1", node="b"}'
            value: 1
          - labels: '{alertname="QuorateSettingsMismatch"}'
            value: 1
    alert_rule_test:
      - alertname: QuorateHighErrorRate
        eval_time: 25m
        exp_alerts:
          - exp_labels: {instance: db1, node: a, severity: critical}
            exp_annotations:
              summary: High request failure rate on a
              description: >-
                2% of client requests to a were rejected or timed out in the last 5 minutes.
              runbook_url: file:///usr/share/doc/quorate/docs/operating/failures.md#failed-requests
          - exp_labels: {instance: db3, severity: critical}
            exp_annotations:
              summary: High request failure rate on db3
              description: >-
                2% of client requests to db3 were rejected or timed out in the last 5 minutes.
              runbook_url: file:///usr/share/doc/quorate/docs/operating/failures.md#failed-requests

  # Only node a has warnings, so the larger values of node b do not select the peer or region.
  - interval: 1m
    input_series:
      - series: quorate_warning{instance="db1", node="a", code="hints_full"}
        values: 1x20
      - series: quorate_warning{instance="db1", node="a", code="region_link_saturated"}
        values: 1x20
      - series: quorate_hints_pending_bytes{instance="db1", node="a", peer="c"}
        values: 10x20
      - series: quorate_hints_pending_bytes{instance="db1", node="b", peer="d"}
        values: 20x20
      - series: quorate_region_replication_lag_seconds{instance="db1", node="a", to_region="us"}
        values: 1x20
      - series: quorate_region_replication_lag_seconds{instance="db1", node="b", to_region="ap"}
        values: 2x20
    promql_expr_test:
      - expr: count by (alertname, peer, to_region) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="QuorateHintsFull", peer="c"}'
            value: 1
          - labels: '{alertname="QuorateHighReplicationLag", to_region="us"}'
            value: 1

  # The clock of db2 is 6 seconds ahead.
  - interval: 1m
    input_series:
      - series: quorate_clock_timestamp_seconds{instance="db1", node="a"}
        values: 0+60x10
      - series: quorate_clock_timestamp_seconds{instance="db1", node="b"}
        values: 0+60x10
      - series: quorate_clock_timestamp_seconds{instance="db2", node="c"}
        values: 6+60x10
      - series: quorate_clock_timestamp_seconds{instance="db2", node="d"}
        values: 6+60x10
      - series: quorate_clock_timestamp_seconds{instance="db3"}
        values: 0+60x10
    promql_expr_test:
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateClockSkew", instance="db2", node="c"}'
            value: 1
          - labels: '{alertname="QuorateClockSkew", instance="db2", node="d"}'
            value: 1
