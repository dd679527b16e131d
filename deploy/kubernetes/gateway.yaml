apiVersion: apps/v1
kind: Deployment
metadata:
  name: fencegate
  labels: { app.kubernetes.io/name: fencegate }
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: fencegate }
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  template:
    metadata:
      labels: { app.kubernetes.io/name: fencegate }
    spec:
      # Longer than drain-notice and drain-timeout together.
      terminationGracePeriodSeconds: 50
      automountServiceAccountToken: false
      securityContext: { runAsNonRoot: true, runAsUser: 7411, runAsGroup: 7411, seccompProfile: { type: RuntimeDefault } }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: fencegate }
      volumes:
        - name: urls
          secret:
            secretName: fencegate
            items:
              - { key: store, path: store }
              - { key: locks, path: locks }
              - { key: clients, path: clients.toml }
      containers:
        - name: fencegate
          image: fencegate
          # No TLS, so API keys and tokens cross the network unencrypted. deploy/production adds TLS.
          args:
            - serve
            - --listen=0.0.0.0:7411
            - --allow-plaintext
            - --clients=/etc/fencegate/clients.toml
            - --drain-notice=10s
            - --drain-timeout=25s
          # Files, because Kubernetes updates them when the Secret changes. New connections use the new password.
          env:
            - { name: FENCEGATE_STORE, value: "file:/etc/fencegate/store" }
            - { name: FENCEGATE_LOCKS, value: "file:/etc/fencegate/locks" }
          volumeMounts:
            - { name: urls, mountPath: /etc/fencegate, readOnly: true }
          ports:
            - { name: http, containerPort: 7411 }
          # A gateway checks its served tables before it listens, which takes a while if there are hundreds.
          # The other probes begin after this one, which allows five minutes.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 150
          # Only the process itself. A restart would not bring a database back.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 3
          # Longer than probe-timeout: without its lock service a gateway is still ready.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 2
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            # Enough for the default limits of the gateway. Raise it together with max-bodies or max-connections.
            limits: { memory: 640Mi }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
---
apiVersion: v1
kind: Service
metadata:
  name: fencegate
  labels: { app.kubernetes.io/name: fencegate }
spec:
  selector: { app.kubernetes.io/name: fencegate }
  ports:
    - { name: http, port: 7411, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: fencegate
spec:
  minAvailable: 1
  # While the database is down no gateway is ready. Nodes can be drained all the same.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app.kubernetes.io/name: fencegate }
---
# Pods with the label `fencegate-client: "true"` reach the gateways, and Prometheus in any namespace.
# They still need an API key, because a cluster may ignore this policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fencegate
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: fencegate }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { fencegate-client: "true" }
        - namespaceSelector: {}
          podSelector:
            matchLabels: { app.kubernetes.io/name: prometheus }
      ports:
        - { port: http }
