//! The servers under test: one Postgres, and for each lock service a deployment with two gateways and a database. They
//! are reused from run to run. Clients and gateways reach them through proxies.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    process::Command,
    time::Duration,
};

use clap::ValueEnum;
use fencegate::Locks;
use sqlx::{Executor, PgPool};
use testkit::{Etcd, EtcdCluster, Postgres, Process, Proxy, Redis, ZooKeeper, gateway::Program, ports::Port};

use crate::{
    client::{OPTIONAL_TABLE, ROWS_TABLE},
    defects::Defect,
    http_fault_proxy::HttpFaultProxy,
    value_name,
};

/// Triggers log each write, and each change of a current token, in the transaction that makes it.
const AUDIT_SCHEMA: &str = "
    create schema chaos;
    create table chaos.unfenced_record (fence text, key text, value bytea not null, primary key (fence, key));
    create table chaos.fenced_row (fence text, key text, value bytea, token bigint, primary key (fence, key));
    create table chaos.optional_row (like chaos.fenced_row including all);
    select fencegate.protect('chaos.optional_row', mode => 'optional');
    create table chaos.record_write (
        sequence bigserial primary key, fence text, key text, operation text, based_on text, token bigint,
        xid text default pg_current_xact_id()::text
    );
    create index on chaos.record_write (fence);
    create table chaos.token_change (sequence bigserial primary key, fence text, number bigint);
    create index on chaos.token_change (fence);
    create function chaos.log_record_write() returns trigger language plpgsql as $$
    declare
        value jsonb := convert_from(new.value, 'UTF8')::jsonb;
    begin
        insert into chaos.record_write (fence, key, operation, based_on, token)
        values (new.fence, new.key, value->>'operation', value->>'based_on', new.token);
        return null;
    end $$;
    create function chaos.log_token_change() returns trigger language plpgsql as $$
    begin
        insert into chaos.token_change (fence, number) values (new.name, new.number);
        return null;
    end $$;
    -- A row of version 0 reserves the place of a record that is about to be created.
    create trigger chaos after insert or update on fencegate.record
        for each row when (new.version <> 0) execute function chaos.log_record_write();
    -- By this name the gateway takes it for one of fencegate's own, and still writes rows in one statement.
    create trigger fencegate_chaos after insert or update on chaos.fenced_row
        for each row execute function chaos.log_record_write();
    create trigger fencegate_chaos after insert or update on chaos.optional_row
        for each row when (new.token is not null) execute function chaos.log_record_write();
    -- Otherwise fencegate takes it for one of its own triggers that was replaced.
    alter table chaos.optional_row enable always trigger fencegate_chaos;
    create trigger chaos after insert or update on fencegate.current_token
        for each row execute function chaos.log_token_change();
";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum LockService {
    Etcd,
    Zookeeper,
    Redis,
    Redlock,
    Postgres,
}

impl LockService {
    /// A TTL as short as the service supports.
    pub fn ttl(self) -> Duration {
        Duration::from_millis(match self {
            Self::Etcd | Self::Zookeeper => 1000,
            _ => 600,
        })
    }
}

pub struct Environment {
    postgres: Postgres,
    postgres_proxy: Proxy,
    deployments: BTreeMap<LockService, Deployment>,
    defect: Option<Defect>,
}

/// A lock service with its gateways and its database.
pub struct Deployment {
    pub lock_servers: LockServers,
    /// One proxy for each lock server.
    pub lock_server_proxies: Vec<Proxy>,
    pub gateways: Vec<GatewayProcess>,
    /// One proxy for each gateway.
    pub http_proxies: Vec<HttpFaultProxy>,
    /// URLs that lead through the proxies.
    pub store_url: String,
    pub locks_url: String,
    /// Connections that do not go through the proxies.
    pub direct_locks: Locks,
    pub direct_pool: PgPool,
}

pub enum LockServers {
    /// Postgres grants the leases.
    None,
    Etcd(EtcdCluster),
    ZooKeeper(ZooKeeper),
    Redis(Vec<Redis>),
}

pub struct GatewayProcess {
    program: Program,
    arguments: String,
    port: Port,
    pub process: Process,
}

impl Environment {
    pub async fn start(defect: Option<Defect>) -> Self {
        let postgres = Postgres::builder()
            .set("track_commit_timestamp", "on")
            .set("max_connections", 1000)
            .start()
            .await;
        let postgres_proxy = Proxy::start(format!("127.0.0.1:{}", postgres.port())).await;
        Self {
            postgres,
            postgres_proxy,
            deployments: BTreeMap::new(),
            defect,
        }
    }

    /// Returns the deployment of the lock service, and the Postgres that all deployments share.
    pub async fn deployment(&mut self, service: LockService) -> (&mut Deployment, &mut Postgres, &Proxy) {
        let deployment = match self.deployments.entry(service) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let deployment = Deployment::start(service, &self.postgres, &self.postgres_proxy).await;
                if let Some(defect) = self.defect {
                    deployment.direct_pool.execute(defect.statement()).await.unwrap();
                }
                entry.insert(deployment)
            }
        };
        (deployment, &mut self.postgres, &self.postgres_proxy)
    }
}

impl Deployment {
    async fn start(service: LockService, postgres: &Postgres, postgres_proxy: &Proxy) -> Self {
        let direct_store_url = postgres.create_database().await;
        let store_url = direct_store_url.replace(
            &format!(":{}/", postgres.port()),
            &format!(":{}/", postgres_proxy.addr().port()),
        );
        let lock_servers = LockServers::start(service).await;
        let mut lock_server_proxies = Vec::new();
        for endpoint in lock_servers.endpoints() {
            lock_server_proxies.push(Proxy::start(endpoint).await);
        }
        let locks_url = |endpoints: Vec<String>| match service {
            LockService::Postgres => "postgres".to_owned(),
            _ => format!("{}://{}", value_name(&service), endpoints.join(",")),
        };
        let direct_locks_url = locks_url(lock_servers.endpoints());
        let locks_url = locks_url(
            lock_server_proxies
                .iter()
                .map(|proxy| proxy.addr().to_string())
                .collect(),
        );
        let (direct_locks, records) = fencegate_gateway::open(&direct_store_url, Some(&direct_locks_url))
            .await
            .unwrap();
        records.migrate().await.unwrap();
        let direct_pool = PgPool::connect(&direct_store_url).await.unwrap();
        direct_pool.execute(AUDIT_SCHEMA).await.unwrap();
        let (mut gateways, mut http_proxies) = (Vec::new(), Vec::new());
        for _ in 0..2 {
            let gateway = GatewayProcess::start(&store_url, &locks_url).await;
            http_proxies.push(HttpFaultProxy::start(gateway.port.number()).await);
            gateways.push(gateway);
        }
        Self {
            lock_servers,
            lock_server_proxies,
            gateways,
            http_proxies,
            store_url,
            locks_url,
            direct_locks,
            direct_pool,
        }
    }
}

impl LockServers {
    async fn start(service: LockService) -> Self {
        let redis = || Redis::builder().durable().start();
        match service {
            LockService::Postgres => Self::None,
            LockService::Etcd => Self::Etcd(Etcd::builder().quick().start_cluster(3).await),
            LockService::Zookeeper => Self::ZooKeeper(ZooKeeper::start().await),
            LockService::Redis => Self::Redis(vec![redis().await]),
            LockService::Redlock => Self::Redis(vec![redis().await, redis().await, redis().await]),
        }
    }

    pub fn endpoints(&self) -> Vec<String> {
        match self {
            Self::None => Vec::new(),
            Self::Etcd(cluster) => cluster.endpoints(),
            Self::ZooKeeper(server) => vec![server.endpoint()],
            Self::Redis(servers) => servers.iter().map(Redis::endpoint).collect(),
        }
    }

    /// Returns the index of etcd's leader, or else of the server that the number chooses.
    pub async fn leader_or(&self, number: usize) -> usize {
        let leader = match self {
            Self::Etcd(cluster) => cluster.leader().await,
            _ => None,
        };
        leader.unwrap_or(number % self.endpoints().len())
    }

    pub fn process(&mut self, index: usize) -> &mut Process {
        match self {
            Self::None => unreachable!("Postgres grants the leases"),
            Self::Etcd(cluster) => cluster.members[index].process(),
            Self::ZooKeeper(server) => server.process(),
            Self::Redis(servers) => servers[index].process(),
        }
    }

    /// Kills the server if it runs, and starts it again on the same data.
    pub async fn restart(&mut self, index: usize) {
        self.process(index).kill9();
        match self {
            Self::None => {}
            Self::Etcd(cluster) => cluster.members[index].restart().await,
            Self::ZooKeeper(server) => server.restart().await,
            Self::Redis(servers) => servers[index].restart().await,
        }
    }
}

impl GatewayProcess {
    async fn start(store_url: &str, locks_url: &str) -> Self {
        let (program, port) = (Program::new(), Port::reserve());
        let arguments = format!(
            "serve --listen 127.0.0.1:{} --store {store_url} --locks {locks_url} \
             --table {ROWS_TABLE}:fence-column=fence,{OPTIONAL_TABLE}:fence-column=fence",
            port.number()
        );
        let (process, _) = program.serve_at(command(&program, &arguments)).await;
        Self {
            program,
            arguments,
            port,
            process,
        }
    }

    pub async fn restart(&mut self) {
        self.process.kill9();
        let command = command(&self.program, &self.arguments);
        (self.process, _) = self.program.serve_at(command).await;
    }
}

fn command(program: &Program, arguments: &str) -> Command {
    let mut command = program.command(&arguments.split(' ').collect::<Vec<_>>());
    command.env("RUST_LOG", "warn");
    command
}
