# Leader election for a program of yours: two pods start, and only the holder of the lease runs the program.
# Replace the image, which must contain your program and `fencegate` (see docs/guide/install.md), and
# create the Secret:
#
#     kubectl create secret generic scheduler --from-literal=store=postgres://scheduler:...@db/app
#     kubectl apply -f deploy/kubernetes/leader.yaml
#
# Protect the program's tables with the fence `scheduler`, so that Postgres refuses a former leader's writes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: scheduler
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: scheduler }
  template:
    metadata:
      labels: { app.kubernetes.io/name: scheduler }
    spec:
      automountServiceAccountToken: false
      volumes:
        - name: urls
          secret: { secretName: scheduler }
      containers:
        # No readiness probe of the program: a pod that waits for the lease would block each rollout.
        - name: scheduler
          image: registry.example.com/scheduler
          command: [fencegate, run, scheduler, --lead, --ttl=15s, --, /opt/scheduler/start]
          # A file, because Kubernetes updates it when the Secret changes.
          env:
            - { name: FENCEGATE_STORE, value: "file:/etc/scheduler/store" }
          volumeMounts:
            - { name: urls, mountPath: /etc/scheduler, readOnly: true }
