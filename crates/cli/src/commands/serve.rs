//! `fencegate serve`.

use std::{io, net::SocketAddr, time::Duration};

use anyhow::Context;
use fencegate::DatabaseError;
use fencegate_gateway::{
    http::{self as gateway, Config},
    store::{FindingEffect, ServedFinding, Store, StoreError},
};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::Instant,
};

use crate::{
    args::{ServeArgs, bind, unread_settings_hint},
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

pub async fn run(args: ServeArgs) -> anyhow::Result<()> {
    let config = args.config()?;
    reload_on_sighup(&config)?;
    raise_file_limit();
    // Install the signal handlers before connecting, so that no signal terminates the process halfway.
    let shutdown = shutdown_signal()?;
    let (locks, store) = args.servers.open(args.store_connections).await?;
    if !args.servers.are_given() {
        warn_of_default_store(&*store);
    }
    if args.migrate {
        let migrated = store.migrate().await;
        migrated.with_context(|| format!("migrating {}", store.describe()))?;
    }
    if check_store(&*store).await? {
        warn_of_small_limit(&locks, args.store_connections).await;
    }
    check_served(args.prepare_store(&*store).await)?;
    let listener = listen(args.listen).await.with_context(|| {
        format!(
            "cannot listen on {} (--listen chooses another address)",
            args.listen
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

fn warn_of_default_store(store: &dyn Store) {
    tracing::warn!(
        store = store.describe(),
        "no database is named, so the gateway uses SQLite, which other machines do not share: for Postgres, \
         set DATABASE_URL or give --store{}",
        unread_settings_hint()
    );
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
            "the database cannot be used yet: docs/clients/sql.md, \"Rights\", lists what a gateway's role needs"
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
