# Gives the gateways the files of this folder, and TLS. With TLS, all three probes need the scheme HTTPS.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fencegate
spec:
  template:
    spec:
      volumes:
        - { name: urls, $patch: delete }
        # fencegate.toml, and the files that it names.
        - name: settings
          projected:
            sources:
              - configMap: { name: fencegate }
              - secret:
                  name: fencegate
                  items: [{ key: store, path: store.url }, { key: locks, path: locks.url }]
              - secret:
                  name: fencegate-tls
                  items: [{ key: tls.crt, path: tls.pem }, { key: tls.key, path: tls.key }]
      containers:
        - name: fencegate
          args: [serve]
          env: null
          workingDir: /etc/fencegate
          volumeMounts:
            - { name: settings, mountPath: /etc/fencegate, readOnly: true }
          startupProbe:
            httpGet: { scheme: HTTPS }
          livenessProbe:
            httpGet: { scheme: HTTPS }
          readinessProbe:
            httpGet: { scheme: HTTPS }
