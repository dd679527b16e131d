//! Proof that a connection has a Postgres session of its own.
//!
//! The client puts a random value into its startup message. Postgres keeps that as the setting's reset value,
//! which no statement can change. Most poolers open their sessions with a startup message of their own. They
//! reject the client's value, drop it, or apply it with `set`, so the value does not come back. A pooler that
//! passes the message on is revealed only by the further checks in `pooler.rs`.
//!
//! The clients in other languages compare the session's process id with the one that the server announced at
//! login. sqlx keeps that id private.

use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, Executor, PgConnection, PgPool, Row,
    postgres::{PgConnectOptions, PgDatabaseError},
};

use crate::database::SqlState;

/// The `application_name` with which the connections of fencegate's own pools log in. It carries their proof,
/// because poolers accept this setting, and may reject any other.
static LOGIN_NAME: LazyLock<String> = LazyLock::new(|| format!("fencegate {}", random_value()));

/// The options of the application's pools that lead to a pooler.
static POOLED: Mutex<Vec<Weak<PgConnectOptions>>> = Mutex::new(Vec::new());

pub(crate) fn random_value() -> String {
    let bits = getrandom::u64().expect("the operating system has a random number generator");
    format!("{bits:016x}")
}

/// Returns whether the session's startup message had this setting. Call it outside a transaction.
pub(crate) async fn began_with(
    connection: &mut PgConnection,
    setting: &'static str,
    value: &str,
) -> sqlx::Result<bool> {
    let reset = AssertSqlSafe(format!("select pg_catalog.set_config('{setting}', null, true)"));
    let row = connection.fetch_one(reset).await?;
    Ok(row.try_get::<Option<&str>, _>(0)? == Some(value))
}

/// Returns whether a login has failed as it does at a pooler that rejects a startup setting: with a protocol
/// violation, or as an unsupported feature.
pub(crate) fn is_startup_rejected(error: &sqlx::Error) -> bool {
    matches!(
        SqlState::of(error),
        Some(SqlState::ProtocolViolation | SqlState::FeatureNotSupported)
    )
}

/// Returns whether Postgres itself has rejected a login for lack of connections. A pooler's own errors name
/// no routine of the server.
pub(crate) fn is_out_of_connections(error: &sqlx::Error) -> bool {
    let error = error.as_database_error();
    let error = error.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    error
        .is_some_and(|error| error.code() == SqlState::TooManyConnections.code() && error.routine().is_some())
}

/// Returns options for a connection of fencegate's own, which [`is_proof`] recognizes.
pub(super) fn with_proof(options: PgConnectOptions) -> PgConnectOptions {
    options.application_name(&LOGIN_NAME)
}

/// Returns whether a session with this `application_name` in its startup message was opened by this process,
/// [`with_proof`].
pub(super) fn is_proof(login_name: Option<&str>) -> bool {
    login_name == Some(LOGIN_NAME.as_str())
}

/// Returns whether an idle connection of the application's pool is direct.
///
/// Its startup message had no random value, so a second login with the same options gives the proof. A
/// setting of the session then notes the result.
pub(crate) async fn is_direct(connection: &mut PgConnection, pool: &PgPool) -> sqlx::Result<bool> {
    let options = pool.connect_options();
    let key = Arc::downgrade(&options);
    if POOLED.lock().iter().any(|pooled| pooled.ptr_eq(&key)) {
        return Ok(false);
    }
    let note = connection.fetch_one("select pg_catalog.current_setting('fencegate.direct', true)");
    if note.await?.try_get::<Option<&str>, _>(0)? == Some(LOGIN_NAME.as_str()) {
        return Ok(true);
    }
    let login = Box::pin(logs_in_directly(&options));
    // A pooler in session mode makes the login wait if it has no session left.
    let Ok(is_direct) = tokio::time::timeout(pool.options().get_acquire_timeout(), login).await else {
        return Ok(false);
    };
    if is_direct? {
        let note = AssertSqlSafe(format!("set fencegate.direct = '{}'", *LOGIN_NAME));
        return connection.execute(note).await.map(|_| true);
    }
    let mut pooled = POOLED.lock();
    pooled.retain(|options| options.strong_count() > 0);
    pooled.push(key);
    Ok(false)
}

async fn logs_in_directly(options: &PgConnectOptions) -> sqlx::Result<bool> {
    let name = format!("fencegate {}", random_value());
    let mut connection = match options.clone().application_name(&name).connect().await {
        // This login has reached Postgres. A transaction pooler would have used the caller's idle session.
        Err(error) if is_out_of_connections(&error) => return Ok(true),
        connection => connection?,
    };
    let is_direct = began_with(&mut connection, "application_name", &name).await?;
    connection.close().await?;
    Ok(is_direct)
}
