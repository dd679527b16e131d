# The same for Kubernetes, which may start two Jobs for one time. The image has the job and `fencegate`:
# see docs/guide/install.md#the-cli-in-your-image.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly-billing
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  jobTemplate:
    spec:
      backoffLimit: 3
      # All tries end on the same day.
      activeDeadlineSeconds: 14400
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: bill
              image: billing
              command: [/bin/sh, -c]
              # With --wait, a new pod outlasts the lease of one that was killed, and then repeats its run.
              args:
                - exec fencegate run nightly-billing --once-for "$$(date -u -I)" --exactly-once --wait 1h --max-hold 50m -- /opt/billing/bill.sh
              env:
                - name: DATABASE_URL
                  valueFrom:
                    secretKeyRef: {name: billing, key: database-url}
