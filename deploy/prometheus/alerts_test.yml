# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  # A quiet gateway, with one stale write: no alert.
  - interval: 15s
    input_series:
      - { series: 'up{job="fencegate", instance="a"}', values: "1x120" }
      - { series: 'fencegate_store_up{instance="a"}', values: "1x120" }
      - { series: 'fencegate_lock_service_up{instance="a"}', values: "1x120" }
      - { series: 'fencegate_problems_total{type="store-unavailable"}', values: "0x120" }
      - { series: 'fencegate_problems_total{type="lock-held"}', values: "0+5x120" }
      - { series: 'fencegate_writes_total{outcome="unknown"}', values: "0x120" }
      - { series: 'fencegate_refusals_total{reason="stale"}', values: "0x10 1x110" }
      - { series: 'fencegate_lease_losses_total', values: "0x120" }
    alert_rule_test:
      - { eval_time: 30m, alertname: FencegateDown }
      - { eval_time: 30m, alertname: FencegateDatabaseDown }
      - { eval_time: 30m, alertname: FencegateLockServiceDown }
      - { eval_time: 30m, alertname: FencegateRequestsFail }
      - { eval_time: 30m, alertname: FencegateOutcomesUnknown }
      - { eval_time: 12m, alertname: FencegateStaleWrites }
      - { eval_time: 30m, alertname: FencegateLeasesLost }
  # The database stops after one minute. Its own alert fires first, and the one for requests later.
  - interval: 15s
    input_series:
      - { series: 'fencegate_store_up{instance="a"}', values: "1 1 1 1 0x40" }
      - { series: 'fencegate_problems_total{type="store-unavailable"}', values: "0 0 0 0 1+3x40" }
    alert_rule_test:
      - eval_time: 3m
        alertname: FencegateDatabaseDown
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: Gateway a cannot use its database }
      - eval_time: 7m
        alertname: FencegateRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, type: store-unavailable }
            exp_annotations: { summary: Requests fail with store-unavailable }
  # Failures that do not last: a single one, two that are minutes apart, and an outage of two minutes.
  - interval: 15s
    input_series:
      - { series: 'fencegate_problems_total{type="not-ready"}', values: "0x3 1x60" }
      - { series: 'fencegate_problems_total{type="internal"}', values: "0x3 1x10 2x50" }
      - { series: 'fencegate_problems_total{type="store-unavailable"}', values: "0x3 50+50x8 450x50" }
    promql_expr_test:
      - eval_time: 15m
        expr: count_over_time(ALERTS{alertname="FencegateRequestsFail", alertstate="firing"}[15m])
        exp_samples: []
  # One request fails every two minutes, and Prometheus scrapes only once a minute.
  - interval: 1m
    input_series:
      - { series: 'fencegate_problems_total{type="internal"}', values: "0 1 1 2 2 3 3 4 4 5 5" }
    alert_rule_test:
      - eval_time: 8m
        alertname: FencegateRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, type: internal }
            exp_annotations: { summary: Requests fail with internal }
  # No gateway is left that could be scraped.
  - interval: 15s
    input_series:
      - { series: 'up{job="other"}', values: "1x20" }
    alert_rule_test:
      - eval_time: 2m
        alertname: FencegateDown
        exp_alerts:
          - exp_labels: { severity: critical, job: fencegate }
            exp_annotations: { summary: "No metrics from gateway " }
  # One job stops succeeding, and the other one goes on.
  - interval: 1m
    input_series:
      - { series: 'fencegate_job_last_success_timestamp_seconds{fence="nightly"}', values: "60x1700" }
      - { series: 'fencegate_job_last_success_timestamp_seconds{fence="other"}', values: "0+60x1700" }
    alert_rule_test:
      # At the end of summer time, a day has 25 hours, and the job may take longer than the day before.
      - { eval_time: 25h55m, alertname: FencegateJobOverdue }
      - eval_time: 26h10m
        alertname: FencegateJobOverdue
        exp_alerts:
          - exp_labels: { severity: warning, fence: nightly }
            exp_annotations: { summary: The job nightly has not succeeded for 26 hours }
  # Two gateways notice the same lost protection, one after the other. Later the table is protected again.
  - interval: 1m
    input_series:
      - { series: 'fencegate_lost_protections{job="fencegate", instance="a"}', values: "0 1 1 1 0 0" }
      - { series: 'fencegate_lost_protections{job="fencegate", instance="b"}', values: "0 0 1 1 1 0" }
    alert_rule_test:
      - { eval_time: 30s, alertname: FencegateProtectionLost }
      - eval_time: 2m
        alertname: FencegateProtectionLost
        exp_alerts:
          - exp_labels: { severity: critical, job: fencegate }
            exp_annotations:
              summary: "Tables that have lost their protection: 1"
              description: The gateway's log and dashboard have the statement that protects each table again
      - { eval_time: 5m, alertname: FencegateProtectionLost }
  # A table refuses one write after an hour. The alert fires once for both gateways, for a quarter of an hour.
  - interval: 1m
    input_series:
      - series: 'fencegate_table_refusal_timestamp_seconds{job="fencegate", instance="a"}'
        values: 0x59 3600x30
      - series: 'fencegate_table_refusal_timestamp_seconds{job="fencegate", instance="b"}'
        values: 0x60 3600x29
    alert_rule_test:
      - { eval_time: 59m, alertname: FencegateTableRefusedWrite }
      - eval_time: 62m
        alertname: FencegateTableRefusedWrite
        exp_alerts:
          - exp_labels: { severity: warning, job: fencegate }
            exp_annotations:
              summary: A protected table has refused a write
              description: The dashboard and `fencegate status` name the table
      - { eval_time: 76m, alertname: FencegateTableRefusedWrite }
