//! `fencegate serve`.

use std::{collections::HashSet, io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context;
use clap::Args;
use fencegate::{DatabaseError, FenceName, internal::connect};
use fencegate_gateway::{
    http::{self as gateway, Config},
    store::{
        FenceSetting, FindingEffect, Function, ServedFinding, SessionSettings, Store, StoreError, Table,
    },
};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::{
    net::{TcpListener, TcpSocket},
    signal::unix::{SignalKind, signal},
    time::Instant,
};

use crate::{
    args::{
        AuthenticationArgs, LimitArgs, ServerArgs, unread_database_hint,
        values::{format_number, in_range, number},
    },
    output::write_stdout,
};

/// The maximum number of connections that wait to be accepted. The default of 128 is too low when all clients
/// reconnect after a restart: the system drops the excess, and those clients retry only a second later.
const LISTEN_BACKLOG: u32 = 4096;

/// How long `check_store` waits for the database. The migration and the check of the tables can take longer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the start waits for a port that is in use, and the pause between two attempts.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
const PORT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Args)]
pub struct ServeCommand {
    /// Address to listen on; port 0 chooses a free one
    #[arg(long, value_name = "ADDRESS", env, default_value = "127.0.0.1:7411",
          value_parser = address)]
    pub listen: SocketAddr,
    #[arg(long, value_name = "URL", env, hide_short_help = true, help = Config::help("advertise"))]
    advertise: Option<String>,
    /// Create or upgrade fencegate's schema before starting
    #[arg(long, env)]
    pub migrate: bool,
    /// Export the time of this job's last success as a metric; repeat it for more jobs
    #[arg(long, value_name = "FENCE,...", env, value_delimiter = ',')]
    monitor_job: Vec<FenceName>,
    /// Serve the rows of this table in Postgres; repeat it for more tables
    ///
    /// A protected table needs only its name, except in optional mode. For another one, add the fence that
    /// guards it, or the column that names the fence of each row: invoice:fence=billing,
    /// account:fence-column=ledger. A view is served for reading, and needs its key:
    /// unpaid:key=id:fence=billing. If the column has 7 for the fence tenant:7, add the prefix:
    /// invoice:fence-column=tenant_id:fence-prefix=tenant:
    #[arg(long, value_name = "TABLE,...", env, value_delimiter = ',')]
    table: Vec<Table>,
    /// Let the holder of a fence call this function in Postgres: pay_invoice:fence=billing, or with a fence
    /// for each tenant, claim:fence-argument=tenant
    ///
    /// If the argument is 7 for the fence tenant:7, add the prefix:
    /// claim:fence-argument=tenant_id:fence-prefix=tenant:
    #[arg(long, value_name = "FUNCTION,...", env, value_delimiter = ',')]
    function: Vec<Function>,
    /// Setting of Postgres that tells your policies the tenant of each request, such as app.tenant_id
    ///
    /// Its value is the request's fence without its prefix. It applies to tables with a fence column, and to
    /// functions with a fence argument, which must all have the same prefix.
    #[arg(long, value_name = "NAME", env)]
    fence_setting: Option<String>,
    /// Time zone of defaults, triggers and functions, such as Europe/Berlin
    ///
    /// The default is the zone that psql would have with the gateway's login.
    #[arg(long, value_name = "ZONE", env, hide_short_help = true)]
    time_zone: Option<String>,
    /// DateStyle of Postgres for rows and functions, such as "ISO, DMY"
    ///
    /// The default is the style that psql would have with the gateway's login.
    #[arg(long, value_name = "STYLE", env, hide_short_help = true)]
    date_style: Option<String>,
    #[command(flatten)]
    pub servers: ServerArgs,
    /// Size of the pool of connections to Postgres, from 2 to 1000
    ///
    /// With more connections, more requests for rows run at the same time.
    #[arg(long, value_name = "NUMBER", env, hide_short_help = true, default_value_t = connect::MAX_CONNECTIONS,
          value_parser = in_range(connect::POOL_SIZES, number, format_number))]
    pub store_connections: u32,
    #[command(flatten)]
    pub authentication: AuthenticationArgs,
    #[command(flatten)]
    limits: LimitArgs,
}

fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        "the address must be an IP address and a port, such as 127.0.0.1:7411 or [::1]:7411".into()
    })
}

impl ServeCommand {
    /// Returns the gateway's configuration, and loads the files that it names.
    pub fn config(&self) -> anyhow::Result<Config> {
        let mut config = Config::default();
        self.authentication.apply(&mut config)?;
        self.limits.apply(&mut config);
        self.check_served_names()?;
        self.fence_setting()?;
        config.monitored_jobs.clone_from(&self.monitor_job);
        config.tables = shared(&self.table);
        config.functions = shared(&self.function);
        // An empty variable counts as unset. Parsed here, since clap's error would show the value, which may
        // contain a password.
        let url = self.advertise.as_deref().filter(|url| !url.is_empty());
        config.advertise = url
            .map(str::parse)
            .transpose()
            .map_err(|error| anyhow::anyhow!("--advertise: {error}"))?;
        config.may_advertise()?;
        config.may_listen(self.listen)?;
        Ok(config)
    }

    fn fence_setting(&self) -> anyhow::Result<Option<FenceSetting>> {
        // An empty variable counts as unset.
        let name = self.fence_setting.as_deref().filter(|name| !name.is_empty());
        name.map(str::parse)
            .transpose()
            .map_err(|error| anyhow::anyhow!("--fence-setting: {error}"))
    }

    fn check_served_names(&self) -> anyhow::Result<()> {
        let tables = self.table.iter().map(|table| ("--table", &table.name));
        let functions = self
            .function
            .iter()
            .map(|function| ("--function", &function.name));
        let mut names = HashSet::new();
        for (flag, name) in tables.chain(functions) {
            anyhow::ensure!(
                names.insert((flag, name)),
                "{flag} names {name} twice: name it once"
            );
            anyhow::ensure!(
                connect::sqlite_file(&self.servers.urls()?.0).is_none(),
                "{flag} needs Postgres, and the store is SQLite: give --store postgres://user@host/database{}",
                unread_settings_hint()
            );
        }
        Ok(())
    }

    /// Checks the settings without connecting to servers.
    pub async fn check(&self) -> anyhow::Result<()> {
        self.config()?;
        let (store, locks) = self.servers.urls()?;
        Ok(connect::check(&store, locks.as_deref()).await?)
    }

    pub fn has_tables_or_functions(&self) -> bool {
        !self.table.is_empty() || !self.function.is_empty()
    }

    /// Gives the store the settings of its sessions, and checks the tables and functions with them.
    pub async fn prepare_store(&self, store: &dyn Store) -> Result<Vec<ServedFinding>, StoreError> {
        // An empty variable counts as unset.
        store.set_session_settings(SessionSettings {
            time_zone: self.time_zone.clone().filter(|zone| !zone.is_empty()),
            date_style: self.date_style.clone().filter(|style| !style.is_empty()),
            // `config` reports an invalid name.
            fence_setting: self.fence_setting().ok().flatten(),
        });
        store
            .check_served(&shared(&self.table), &shared(&self.function))
            .await
    }

    pub async fn run(self) -> anyhow::Result<()> {
        let config = self.config()?;
        reload_on_sighup(&config)?;
        raise_file_limit();
        // Install the signal handlers before connecting, so that no signal terminates the process halfway.
        let shutdown = shutdown_signal()?;
        let (locks, store) = self.servers.open(self.store_connections).await?;
        if !self.servers.are_given() {
            warn_of_default_store(&*store);
        }
        if self.migrate {
            let migrated = store.migrate().await;
            migrated.with_context(|| format!("migrating {}", store.describe()))?;
        }
        if check_store(&*store).await? {
            warn_of_small_limit(&locks, self.store_connections).await;
        }
        check_served(self.prepare_store(&*store).await)?;
        let listener = listen(self.listen).await.with_context(|| {
            format!(
                "cannot listen on {} (--listen chooses another address)",
                self.listen
            )
        })?;
        let (address, scheme) = (
            listener.local_addr()?,
            if config.tls.is_some() { "https" } else { "http" },
        );
        tracing::info!(%address, store = store.describe(), lock_service = locks.service_name(), "listening");
        // Scripts wait for this line. A closed standard output does not matter.
        let _ = write_stdout(format!("listening on {scheme}://{address}\n").as_bytes());
        gateway::serve(listener, shutdown, locks, store, config).await?;
        tracing::info!("stopped");
        Ok(())
    }
}

fn shared<T: Clone>(items: &[T]) -> Vec<Arc<T>> {
    items.iter().cloned().map(Arc::new).collect()
}

fn warn_of_default_store(store: &dyn Store) {
    tracing::warn!(
        store = store.describe(),
        "no database is named, so the gateway uses SQLite, which other machines do not share: for Postgres, \
         set DATABASE_URL or give --store{}",
        unread_settings_hint()
    );
}

/// Returns a hint if the database's URL may be in a variable or a file that fencegate does not read.
fn unread_settings_hint() -> String {
    let file = if Path::new(".env").is_file() {
        ". fencegate does not read the file .env: export its variables first"
    } else {
        ""
    };
    format!("{}{file}", unread_database_hint())
}

/// Listens on the address, and retries while the port is in use. A gateway that is stopping can refuse
/// connections for half a second before its port is free, and a restart script then assumes that it has
/// exited.
async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let give_up = Instant::now() + PORT_TIMEOUT;
    loop {
        match bind(address).and_then(|socket| socket.listen(LISTEN_BACKLOG)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < give_up => {
                tokio::time::sleep(PORT_PAUSE).await;
            }
            listener => return listener,
        }
    }
}

pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Allows as many open files as the system permits: the usual limit of 1024 is for programs that use
/// `select`.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "the limit of open files was not raised");
    }
}

/// Returns whether the database can be used, and logs a warning if not. The startup continues,
/// because the database may come back. Fails only if the URL can never work.
async fn check_store(store: &dyn Store) -> anyhow::Result<bool> {
    match tokio::time::timeout(CHECK_TIMEOUT, store.check()).await {
        Ok(Ok(())) => return Ok(true),
        Ok(Err(error @ StoreError::Database(DatabaseError::Url(_)))) => {
            return Err(anyhow::Error::from(error).context(store.describe()));
        }
        Ok(Err(error @ StoreError::Database(DatabaseError::NotPermitted(_)))) => tracing::warn!(
            %error,
            store = store.describe(),
            "the database cannot be used yet: docs/sql.md, \"Rights\", lists what a gateway's role needs"
        ),
        Ok(Err(error)) => tracing::warn!(%error, store = store.describe(), "the database cannot be used yet"),
        Err(_) => tracing::warn!(
            store = store.describe(),
            "the database does not answer yet: run `fencegate doctor` with the settings of this gateway"
        ),
    }
    Ok(false)
}

async fn warn_of_small_limit(locks: &fencegate::Locks, store_connections: u32) {
    use crate::small_limit::SmallLimit;

    if let Some(pool) = locks.fences().postgres_pool()
        && let Some(limit) = SmallLimit::find(pool, store_connections).await
    {
        tracing::warn!("{limit}, so {}: {}", SmallLimit::EFFECT, limit.remedy());
    }
}

/// Fails if a table or a function cannot be served. If the database is unavailable or not migrated, the
/// gateway starts all the same, and checks each table and function at its first request.
fn check_served(findings: Result<Vec<ServedFinding>, StoreError>) -> anyhow::Result<()> {
    match findings {
        Ok(findings) => {
            let is_unusable = |finding: &&ServedFinding| finding.effect == FindingEffect::Unusable;
            let (unusable, others): (Vec<_>, Vec<_>) = findings.iter().partition(is_unusable);
            others.into_iter().for_each(ServedFinding::log);
            let errors: Vec<_> = unusable.iter().map(ToString::to_string).collect();
            anyhow::ensure!(errors.is_empty(), errors.join("\n"));
        }
        Err(StoreError::Database(
            error @ (DatabaseError::Unavailable(_)
            | DatabaseError::CertificateFile(_)
            | DatabaseError::TransactionTimeout
            | DatabaseError::NotMigrated(_)),
        )) => {
            tracing::warn!(%error, "the tables cannot be checked yet");
        }
        Err(error) => {
            return Err(error).context("checking --table, --function, --time-zone and --date-style");
        }
    }
    Ok(())
}

/// Reloads clients, keys and certificates on SIGHUP. After an error the old ones stay.
fn reload_on_sighup(config: &Config) -> anyhow::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    let (authentication, tls) = (config.authentication.clone(), config.tls.clone());
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            let clients = authentication.as_ref().map(|files| anyhow::Ok(files.reload()?));
            let certificates = tls.as_ref().map(|files| anyhow::Ok(files.reload()?));
            for (files, reloaded) in [("clients", clients), ("certificates", certificates)] {
                match reloaded {
                    Some(Ok(())) => tracing::info!("{files} reloaded"),
                    Some(Err(error)) => tracing::error!(%error, "{files} not reloaded: the old ones stay"),
                    None => {}
                }
            }
        }
    });
    Ok(())
}

/// Completes with the first SIGTERM or SIGINT. A second one ends the process at once.
fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()> + Send + 'static> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut next = async move || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    Ok(async move {
        next().await;
        tokio::spawn(async move {
            next().await;
            tracing::warn!("second signal: stopping at once");
            std::process::exit(1);
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn port_in_use_is_retried_for_a_second() {
        let old = listen("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = old.local_addr().unwrap();
        assert_eq!(
            listen(address).await.unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        let stop = async {
            tokio::time::sleep(Duration::from_millis(900)).await;
            drop(old);
            // A child of another test has a copy of the socket until it executes its program. Wait for that
            // in real time, because the paused clock would run through the rest of the second at once.
            let give_up = std::time::Instant::now() + Duration::from_secs(60);
            while let Err(error) = bind(address) {
                assert!(std::time::Instant::now() < give_up, "{error}");
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        tokio::join!(listen(address), stop).0.unwrap();
    }
}
