# fencegate with everything that it needs, to try it on one machine:
#
#     docker compose up --build --wait
#     curl http://127.0.0.1:7411/readyz
#     psql postgres://fencegate:for-development-only@127.0.0.1:7432/fencegate
#
# On two cores, the first build takes 5 minutes. After a change to the source, it takes 20 seconds.
# That build is not optimised, so do not measure it. For the fast program, which compiles for 14 minutes, run
# `docker compose build --build-arg PROFILE=dist`, and then `up` without `--build`.
#
# Two workers compete for the fence `demo`, and its holder writes to the table demo_invoice through the gateways.
# To watch a takeover:
#
#     docker compose logs worker-1 worker-2     # shows which one holds the lock, say worker-1
#     docker compose pause worker-1             # about five seconds later, worker-2 takes over
#     docker compose unpause worker-1           # its write is refused: see http://127.0.0.1:7411
#
# To serve a table of your own, too, create it first. The gateways do not start if it is missing.
#
#     docker compose exec postgres psql -U fencegate -c 'create table invoice (id int primary key, paid bool)'
#     FENCEGATE_TABLE=invoice:fence=billing docker compose up --wait
#
# If a container is unhealthy, read a gateway's log: `docker compose logs etcd-gateway-1`.
#
# A profile picks the lock service, and the file .env makes etcd the default one. For zookeeper, redis or
# postgres, run `docker compose --profile '*' down`, and then, say, `docker compose --profile zookeeper up`.
#
# FOR DEVELOPMENT ONLY. The password is published below, nothing is encrypted, and every client may do everything. The
# gateways and Postgres are reachable on loopback only.

x-gateway: &gateway
  # No `image`: services that build the same tag at the same time fail. They share the cache of the build.
  build: { context: ., args: { PROFILE: dev } }
  restart: unless-stopped
  # Longer than the drain: 5 s of notice and 25 s to finish.
  stop_grace_period: 40s
  networks: [fencegate]

x-environment: &environment
  FENCEGATE_LISTEN: 0.0.0.0:7411
  # A development password, not a secret.
  FENCEGATE_STORE: &store postgres://fencegate:for-development-only@postgres:5432/fencegate
  FENCEGATE_MIGRATE: "true"
  FENCEGATE_TABLE: demo_invoice:fence=demo${FENCEGATE_TABLE:+,${FENCEGATE_TABLE:-}}
  FENCEGATE_DRAIN_NOTICE: 5s
  FENCEGATE_DRAIN_TIMEOUT: 25s
  FENCEGATE_ALLOW_PLAINTEXT: "true"
  FENCEGATE_ALLOW_UNAUTHENTICATED: "true"

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.6.12
  profiles: [etcd]
  restart: unless-stopped
  # Each lease leaves history. Without compaction, etcd fills its quota, and then grants no lease.
  environment:
    ETCD_AUTO_COMPACTION_MODE: revision
    ETCD_AUTO_COMPACTION_RETENTION: "10000"
  networks: [fencegate]
  healthcheck:
    test: ["CMD", "etcdctl", "--endpoints=http://127.0.0.1:2379", "endpoint", "health"]
    interval: 5s
    timeout: 5s
    retries: 12

x-worker-environment: &worker-environment
  FENCEGATE_GATEWAY: http://front:7411
  PYTHONPATH: /client
  PYTHONUNBUFFERED: "1"

services:
  worker-1: &worker
    image: python:3.15-slim
    restart: unless-stopped
    profiles: [etcd, zookeeper, redis, postgres]
    command: [python, /example/worker.py]
    environment: { <<: *worker-environment, WORKER: worker-1 }
    volumes: ["./clients/python:/client:ro", "./examples/compose:/example:ro"]
    networks: [fencegate]
    depends_on:
      front: { condition: service_healthy }
  worker-2:
    <<: *worker
    environment: { <<: *worker-environment, WORKER: worker-2 }

  front:
    image: haproxy:3.0-alpine
    restart: unless-stopped
    profiles: [etcd, zookeeper, redis, postgres]
    ports: ["127.0.0.1:7411:7411"]
    volumes: ["./deploy/haproxy/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    networks: [fencegate]
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:7411/readyz"]
      interval: 5s
      timeout: 5s
      retries: 24

  postgres:
    image: postgres:17-bookworm
    restart: unless-stopped
    profiles: [etcd, zookeeper, redis, postgres]
    environment:
      # Existing volumes have this role. In your own setup, choose another name: examples/compose/setup.sql says why.
      POSTGRES_USER: fencegate
      POSTGRES_DB: fencegate
      # A development password, not a secret.
      POSTGRES_PASSWORD: for-development-only
    # Not 5432, which a Postgres on this machine may have.
    ports: ["127.0.0.1:7432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    networks: [fencegate]
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "fencegate", "-d", "fencegate"]
      interval: 5s
      timeout: 5s
      retries: 12

  setup:
    image: postgres:17-bookworm
    profiles: [etcd, zookeeper, redis, postgres]
    command: [psql, --no-psqlrc, --set=ON_ERROR_STOP=1, --file=/example/setup.sql, *store]
    volumes: ["./examples/compose:/example:ro"]
    networks: [fencegate]
    depends_on:
      postgres: { condition: service_healthy }

  etcd0:
    <<: *etcd
    command:
      - etcd
      - --name=etcd0
      - --data-dir=/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd0:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd0:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=fencegate-development
    volumes: ["etcd0:/data"]
  etcd1:
    <<: *etcd
    command:
      - etcd
      - --name=etcd1
      - --data-dir=/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd1:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd1:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=fencegate-development
    volumes: ["etcd1:/data"]
  etcd2:
    <<: *etcd
    command:
      - etcd
      - --name=etcd2
      - --data-dir=/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd2:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd2:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=fencegate-development
    volumes: ["etcd2:/data"]

  zookeeper:
    image: zookeeper:3.9
    restart: unless-stopped
    profiles: [zookeeper]
    environment:
      ZOO_4LW_COMMANDS_WHITELIST: srvr
      # In hours. By default, this image keeps every log.
      ZOO_AUTOPURGE_PURGEINTERVAL: "1"
    volumes: ["zookeeper:/data", "zookeeper-log:/datalog"]
    networks: [fencegate]
    healthcheck:
      test: ["CMD", "zkServer.sh", "status"]
      interval: 5s
      timeout: 10s
      retries: 12

  redis:
    image: redis:7.4-bookworm
    restart: unless-stopped
    profiles: [redis]
    # Every lock is on disk before it is granted, and none is evicted.
    command: [redis-server, --appendonly, "yes", --appendfsync, always, --maxmemory-policy, noeviction]
    volumes: ["redis:/data"]
    networks: [fencegate]
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 5s
      timeout: 5s
      retries: 12

  # Two gateways for each lock service. Their names in HAProxy are gateway-1 and gateway-2.
  etcd-gateway-1: &etcd-gateway
    <<: *gateway
    profiles: [etcd]
    environment: { <<: *environment, FENCEGATE_LOCKS: "etcd://etcd0:2379,etcd1:2379,etcd2:2379" }
    networks: { fencegate: { aliases: [gateway-1] } }
    depends_on:
      setup: { condition: service_completed_successfully }
      etcd0: { condition: service_healthy }
      etcd1: { condition: service_healthy }
      etcd2: { condition: service_healthy }
  etcd-gateway-2:
    <<: *etcd-gateway
    networks: { fencegate: { aliases: [gateway-2] } }

  zookeeper-gateway-1: &zookeeper-gateway
    <<: *gateway
    profiles: [zookeeper]
    environment: { <<: *environment, FENCEGATE_LOCKS: "zookeeper://zookeeper:2181" }
    networks: { fencegate: { aliases: [gateway-1] } }
    depends_on:
      setup: { condition: service_completed_successfully }
      zookeeper: { condition: service_healthy }
  zookeeper-gateway-2:
    <<: *zookeeper-gateway
    networks: { fencegate: { aliases: [gateway-2] } }

  redis-gateway-1: &redis-gateway
    <<: *gateway
    profiles: [redis]
    environment: { <<: *environment, FENCEGATE_LOCKS: "redis://redis:6379" }
    networks: { fencegate: { aliases: [gateway-1] } }
    depends_on:
      setup: { condition: service_completed_successfully }
      redis: { condition: service_healthy }
  redis-gateway-2:
    <<: *redis-gateway
    networks: { fencegate: { aliases: [gateway-2] } }

  postgres-gateway-1: &postgres-gateway
    <<: *gateway
    profiles: [postgres]
    environment: { <<: *environment, FENCEGATE_LOCKS: postgres }
    networks: { fencegate: { aliases: [gateway-1] } }
    depends_on:
      setup: { condition: service_completed_successfully }
  postgres-gateway-2:
    <<: *postgres-gateway
    networks: { fencegate: { aliases: [gateway-2] } }

networks:
  fencegate:

volumes:
  postgres:
  etcd0:
  etcd1:
  etcd2:
  zookeeper:
  zookeeper-log:
  redis:
