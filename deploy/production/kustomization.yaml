# The gateways of deploy/kubernetes, with the settings, the clients and the TLS of this folder.
# docs/operations/production.md creates the Secrets `fencegate` and `fencegate-tls`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes]
patches:
  - path: gateway-patch.yaml
# The ConfigMap's name has a hash of these files, so a change to them restarts the gateways.
configMapGenerator:
  - name: fencegate
    files: [fencegate.toml, clients.toml]
