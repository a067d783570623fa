# Input for `promtool test rules`. raft-tests/systemd/test_alerts.py causes nearly every alert in a real cluster.
rule_files: [../../examples/monitoring/hasup.rules.yml]
evaluation_interval: 10s
tests:
  - name: a failed pool and a failing receiver fire on their own cluster, and explain its warning
    interval: 1m
    input_series:
      - { series: 'hasup_pool_ok{job="hasup-a", instance="a1"}', values: "1 0x60" }
      - { series: 'hasup_pool_ok{job="hasup-a", instance="a2"}', values: "1x61" }
      - { series: 'hasup_notify_failing{job="hasup-a", instance="a1"}', values: "0x61" }
      - { series: 'hasup_notify_failing{job="hasup-b", instance="b1"}', values: "0 1x60" }
      - { series: 'hasup_warnings{job="hasup-a", instance="a1"}', values: "0 1x60" }
      - { series: 'hasup_warnings{job="hasup-b", instance="b1"}', values: "0 1x60" }
      - { series: 'hasup_warnings{job="hasup-c", instance="c1"}', values: "0 1x60" }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90s
        exp_samples: []
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="HasupPoolFailed", job="hasup-a", instance="a1"}', value: 1 }
          - { labels: '{alertname="HasupNotificationsFailing", job="hasup-b"}', value: 1 }
          - { labels: '{alertname="HasupOtherWarning", job="hasup-c"}', value: 1 }

  - name: a problem without a rule of its own is reported beside unrelated alerts
    interval: 1m
    input_series:
      - { series: 'hasup_warnings{job="hasup-a", instance="a1"}', values: "2x60" }
      - { series: 'hasup_update_warnings{job="hasup-a", instance="a1"}', values: "1x60" }
      - { series: 'hasup_warnings{job="hasup-b", instance="b1"}', values: "2x60" }
      - { series: 'hasup_update_warnings{job="hasup-b", instance="b1"}', values: "2x60" }
      - { series: 'hasup_check_level{job="hasup-c", instance="c1"}', values: "2x60" }
      - { series: 'hasup_majority{job="hasup-c", instance="c1"}', values: "1x60" }
      - { series: 'hasup_backup_ok{job="hasup-c", instance="c1"}', values: "0x60" }
      - { series: 'hasup_backup_failing{job="hasup-c", instance="c1"}', values: "0x60" }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="HasupUpdatesNeedAttention", job="hasup-a"}', value: 1 }
          - { labels: '{alertname="HasupOtherWarning", job="hasup-a"}', value: 1 }
          - { labels: '{alertname="HasupUpdatesNeedAttention", job="hasup-b"}', value: 1 }
          - { labels: '{alertname="HasupOtherCritical", job="hasup-c"}', value: 1 }
          - { labels: '{alertname="HasupBackupWarning", job="hasup-c"}', value: 1 }

  - name: nodes that are scraped before and after a switchover are not two active nodes
    interval: 15s
    input_series:
      - { series: 'hasup_write_ready{job="hasup-a", instance="a1"}', values: "1 1 1 0 0 0" }
      - { series: 'hasup_write_ready{job="hasup-a", instance="a2"}', values: "0 0 1 1 1 1" }
      - { series: 'hasup_write_ready{job="hasup-b", instance="b1"}', values: "1 1 1 1 1 1" }
    promql_expr_test:
      - expr: count by (alertname, alertstate) (count_over_time(ALERTS[2m]))
        eval_time: 75s
        exp_samples:
          - { labels: '{alertname="HasupTwoActiveNodes", alertstate="pending"}', value: 1 }
