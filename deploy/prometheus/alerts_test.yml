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
  # The database stops after one minute. Two minutes later, all alerts about it have fired.
  - interval: 15s
    input_series:
      - { series: 'fencegate_store_up{instance="a"}', values: "1 1 1 1 0x20" }
      - { series: 'fencegate_problems_total{type="store-unavailable"}', values: "0 0 0 0 1+3x20" }
    alert_rule_test:
      - eval_time: 3m
        alertname: FencegateDatabaseDown
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: Gateway a cannot use its database }
      - eval_time: 3m
        alertname: FencegateRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, type: store-unavailable }
            exp_annotations: { summary: Requests fail with store-unavailable }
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
      - { series: 'fencegate_job_last_success_timestamp_seconds{fence="nightly"}', values: "60x1600" }
      - { series: 'fencegate_job_last_success_timestamp_seconds{fence="other"}', values: "0+60x1600" }
    alert_rule_test:
      - { eval_time: 25h, alertname: FencegateJobOverdue }
      - eval_time: 26h
        alertname: FencegateJobOverdue
        exp_alerts:
          - exp_labels: { severity: warning, fence: nightly }
            exp_annotations: { summary: The job nightly has not succeeded for 25 hours }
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
