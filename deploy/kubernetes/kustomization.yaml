# Two gateways without TLS, and the job that migrates their database. deploy/production adds TLS and a served
# table: see docs/operations/production.md. To do without them, write a clients file as in
# docs/operations/security.md, and run:
#
#     kubectl create secret generic fencegate \
#         --from-literal=store=postgres://fencegate_gateway:...@db/app --from-literal=locks=etcd://etcd:2379 \
#         --from-literal=migrate-store=postgres://fencegate_owner:...@db/app --from-file=clients=clients.toml
#     kubectl apply -k deploy/kubernetes
#
# Start that etcd with --auto-compaction-mode=revision --auto-compaction-retention=10000, or it fills up.
# `locks=postgres` lets the database grant the leases. For Prometheus, apply monitoring.yaml as well.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [gateway.yaml, migrate.yaml]
# The image of the Dockerfile, in your registry.
images:
  - { name: fencegate, newName: registry.example.com/fencegate, newTag: 0.4.0 }
