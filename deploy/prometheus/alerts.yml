# Alert rules for Prometheus. docs/operations/gateway.md tells what to do about each alert.
# The rules expect that Prometheus scrapes the gateways at least once a minute, as the job `fencegate`.
groups:
  - name: fencegate
    rules:
      - alert: FencegateDown
        expr: up{job="fencegate"} == 0 or absent(up{job="fencegate"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "No metrics from gateway {{ $labels.instance }}" }
      - alert: FencegateDatabaseDown
        expr: fencegate_store_up == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Gateway {{ $labels.instance }} cannot use its database" }
      - alert: FencegateLockServiceDown
        expr: fencegate_lock_service_up == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Gateway {{ $labels.instance }} cannot acquire or renew leases" }
      - alert: FencegateRequestsFail
        expr: |
          sum by (type) (rate(fencegate_problems_total{type=~"store-unavailable|lock-service-unavailable|not-ready|internal"}[3m])) > 0
        # Twice the range of the rate, because each failure keeps the rate above zero for that long.
        for: 6m
        labels: { severity: critical }
        annotations: { summary: "Requests fail with {{ $labels.type }}" }
      - alert: FencegateProtectionLost
        expr: max by (job) (fencegate_lost_protections) > 0
        labels: { severity: critical }
        annotations:
          summary: "Tables that have lost their protection: {{ $value }}"
          description: The gateway's log and dashboard have the statement that protects each table again
      - alert: FencegateOutcomesUnknown
        expr: sum(increase(fencegate_writes_total{outcome="unknown"}[15m])) > 0
        labels: { severity: warning }
        annotations: { summary: "Clients do not know whether their writes have happened" }
      - alert: FencegateOverloaded
        expr: |
          sum by (type) (rate(fencegate_problems_total{type=~"too-many-.*|store-busy"}[5m])) > 0
          or sum by (how) (rate(fencegate_connections_refused_total{how="closed"}[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Gateways refuse requests: {{ $labels.type }}{{ $labels.how }}"
          description: For store-busy, look for locks and slow statements, or raise --store-connections
      - alert: FencegateStaleWrites
        expr: sum(rate(fencegate_refusals_total{reason="stale"}[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Clients write after their leases have ended. The data is safe" }
      - alert: FencegateTableRefusedWrite
        expr: time() - max by (job) (fencegate_table_refusal_timestamp_seconds) < 15 * 60
        labels: { severity: warning }
        annotations:
          summary: A protected table has refused a write
          description: The dashboard and `fencegate status` name the table
      - alert: FencegateLeasesLost
        expr: sum(rate(fencegate_lease_losses_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Leases end before their holders renew them" }
      - alert: FencegateCommitsSlow
        expr: |
          histogram_quantile(0.99, sum by (le) (rate(
            fencegate_http_request_seconds_bucket{method!~"GET|HEAD", route=~".*/(tables|records|functions)/.*|/v1/transactions"}[5m]
          ))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "One write in a hundred takes {{ $value | humanizeDuration }}" }
      - alert: FencegateServerSlow
        expr: histogram_quantile(0.9, sum by (le, server) (rate(fencegate_health_check_seconds_bucket[10m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.server }} takes {{ $value | humanizeDuration }} to answer" }
      # For the jobs in --monitor-job. It fits daily jobs: copy it with another limit for other schedules.
      # The limit allows for the day of 25 hours at the end of summer time.
      - alert: FencegateJobOverdue
        expr: time() - max by (fence) (fencegate_job_last_success_timestamp_seconds) > 26 * 3600
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The job {{ $labels.fence }} has not succeeded for 26 hours" }
