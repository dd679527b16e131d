//! Checks and configures the new sessions of fencegate's own pools. An application's pool skips this.

use sqlx::{AssertSqlSafe, FromRow, PgConnection, Row};

use super::{
    direct_session,
    pooler::{self, Pooler, is_unused_column},
    revision::revision_column,
    sqlx_gaps::{replication_warning, warning_languages},
};

/// Engines that speak Postgres' protocol, but whose advisory locks or sessions work differently. Each entry
/// has a substring of the engine's `version()`, and the engine's name.
const UNSUPPORTED_ENGINES: &[(&str, &str)] = &[("CockroachDB", "CockroachDB"), ("-YB-", "YugabyteDB")];

/// What [`prepare`] has learned about a new connection's server.
pub(super) struct SessionFacts {
    pub(super) pooler: Pooler,
    /// Whether many commits of this role wait for a lost standby.
    pub(super) waits_for_standby: bool,
    /// The schema's revision, or `None` if the login may not use the schema.
    pub(super) revision: Option<i32>,
}

/// The row of a new connection's first query.
#[derive(FromRow)]
struct FirstRow<'r> {
    is_standby: bool,
    login_name: Option<&'r str>,
    process: i32,
    has_citus: bool,
    has_standby: bool,
    revision: Option<i32>,
    is_unused: bool,
    waits_for_standby: bool,
}

/// An SQL expression for whether many commits wait for a lost standby. A commit that no standby confirms
/// waits forever, although its client gives up after `STATEMENT_TIMEOUT`. The query counts a commit as stuck
/// shortly before that.
///
/// Run it after `set local role none`: a login that assumes another role cannot see its own sessions.
macro_rules! waits_for_standby {
    () => {
        "case when current_setting('synchronous_standby_names') <> '' then (
             select count(*) >= 8 from pg_stat_activity
              where wait_event = 'SyncRep' and application_name = 'fencegate' and usename = session_user
                and query_start < clock_timestamp() - interval '4 s') else false end as waits_for_standby"
    };
}

/// Returns [`SessionFacts::waits_for_standby`] as it is now.
pub(super) async fn waits_for_standby(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql(concat!("set local role none; select ", waits_for_standby!()))
        .fetch_one(connection)
        .await?;
    row.try_get("waits_for_standby")
}

/// The settings of a session that no pooler shares. With the keepalives, the server detects within a minute
/// that this machine is gone.
const DIRECT_SESSION_SETTINGS: &str = "
    select set_config('tcp_user_timeout', '30s', false), set_config('tcp_keepalives_idle', '30', false),
           set_config('tcp_keepalives_count', '3', false),
           set_config('tcp_keepalives_interval', '10', false),
           set_config('application_name', 'fencegate', false)";

/// Rejects standbys and unsupported servers, which would give wrong results. Detects a pooler, and enables
/// TCP keepalives if the connection has a session of its own.
pub(super) async fn prepare(connection: &mut PgConnection) -> Result<SessionFacts, sqlx::Error> {
    // A simple query, because behind PgBouncer an unnamed prepared statement may be gone when it is executed.
    // It replaces `application_name`, because the one from the login has a random part: see `direct_session`.
    let statement = sqlx::raw_sql(concat!(
        "set local role none;
         select version() as version, pg_is_in_recovery() as is_standby,
                set_config('application_name', null, true) as login_name, pg_backend_pid() as process,
                to_regclass('pg_catalog.pg_dist_local_group') is not null as has_citus,
                current_setting('synchronous_standby_names') <> '' as has_standby, ",
        revision_column!(),
        ", ",
        is_unused_column!(),
        ", ",
        waits_for_standby!(),
        "; set application_name = 'fencegate'"
    ));
    let row = match statement.fetch_one(&mut *connection).await {
        Ok(row) => row,
        Err(error) => {
            // Another engine may not know these functions.
            let version = sqlx::raw_sql("select version() as version")
                .fetch_one(connection)
                .await;
            let version: Result<String, _> = version.and_then(|row| row.try_get("version"));
            check_engine(&version.unwrap_or_default())?;
            return Err(error);
        }
    };
    // Before the other columns, whose types may differ in another engine.
    check_engine(row.try_get("version")?)?;
    let first = FirstRow::from_row(&row)?;
    // The standby may lack the last commits.
    if first.is_standby {
        return Err(std::io::Error::other(Standby).into());
    }
    if first.has_standby {
        replication_warning::expect_standby();
        let sample = sqlx::raw_sql(warning_languages::SAMPLE_QUERY).fetch_one(&mut *connection);
        warning_languages::note_sample(sample.await?.try_get(0)?);
    }
    if first.has_citus {
        check_citus_node(connection).await?;
    }
    let pooler = if configure_if_direct(connection, &first).await? {
        Pooler::Absent
    } else {
        pooler::classify(connection).await?
    };
    Ok(SessionFacts {
        pooler,
        waits_for_standby: first.waits_for_standby,
        revision: first.revision,
    })
}

/// Makes the [`DIRECT_SESSION_SETTINGS`] if the connection has a session of its own, and returns whether it
/// has.
async fn configure_if_direct(
    connection: &mut PgConnection,
    first: &FirstRow<'_>,
) -> Result<bool, sqlx::Error> {
    if !first.is_unused || !direct_session::is_proof(first.login_name) {
        return Ok(false);
    }
    let process = first.process;
    let settings = format!("{DIRECT_SESSION_SETTINGS} where pg_backend_pid() = {process}");
    let row = sqlx::raw_sql(AssertSqlSafe(settings)).fetch_optional(connection);
    Ok(row.await?.is_some())
}

/// The error with which [`prepare`] rejects a standby.
#[derive(Debug, thiserror::Error)]
#[error("this server is a standby")]
struct Standby;

pub(super) fn is_standby(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<Standby>()))
}

fn check_engine(version: &str) -> Result<(), sqlx::Error> {
    let engine = UNSUPPORTED_ENGINES
        .iter()
        .find(|(mark, _)| version.contains(mark));
    match engine {
        None => Ok(()),
        Some((_, name)) => Err(sqlx::Error::Configuration(
            format!(
                "{name} is not supported, because its locks do not keep a stale holder out as those of PostgreSQL do"
            )
            .into(),
        )),
    }
}

/// Rejects a Citus worker. It has some of fencegate's functions, but not the fences.
async fn check_citus_node(connection: &mut PgConnection) -> Result<(), sqlx::Error> {
    let worker = sqlx::raw_sql("select from pg_catalog.pg_dist_local_group where groupid <> 0");
    if worker.fetch_all(connection).await?.is_empty() {
        Ok(())
    } else {
        Err(sqlx::Error::Configuration(
            "this server is a worker of Citus: name the coordinator, which has the fences".into(),
        ))
    }
}

/// Returns whether the server refuses writes, because it is a standby or by its settings.
pub(super) async fn is_read_only(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql("show transaction_read_only")
        .fetch_one(connection)
        .await?;
    Ok(row.try_get::<&str, _>(0)? == "on")
}
