//! New sessions on a Postgres server, and what is between it and this program.
//!
//! A connection pooler in transaction mode, such as PgBouncer, gives each transaction another session. A prepared statement is then missing in the
//! next one, or is another client's with the same name, unless the pooler itself takes care of them.

use sqlx::{Connection, PgConnection, Row};

/// Engines with the protocol of Postgres whose advisory locks or sessions work differently, by a part of their `version()`.
const UNSUPPORTED_ENGINES: &[(&str, &str)] = &[("CockroachDB", "CockroachDB"), ("-YB-", "YugabyteDB")];

/// A server's answer to a new connection.
pub(super) struct Session {
    /// Whether a connection pooler is in between.
    pub(super) is_pooled: bool,
    /// Whether statements that are prepared in one transaction can be missing in the next.
    pub(super) forgets_statements: bool,
    /// Whether many commits of this role wait for a lost standby.
    pub(super) waits_for_standby: bool,
}

/// A commit that no standby confirms waits for ever. In less time its client gives up.
macro_rules! waits_for_standby {
    () => {
        "case when current_setting('synchronous_standby_names') <> '' then (
             select count(*) >= 8 from pg_stat_activity
              where wait_event = 'SyncRep' and application_name = 'fencegate' and usename = session_user
                and query_start < clock_timestamp() - interval '4 s') else false end as waits_for_standby"
    };
}

/// Returns [`Session::waits_for_standby`] as it is now.
pub(super) async fn waits_for_standby(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql(concat!("select ", waits_for_standby!()))
        .fetch_one(connection)
        .await?;
    row.try_get("waits_for_standby")
}

/// Refuses servers that would give wrong answers, and has the server detect within a minute that this machine
/// is gone.
pub(super) async fn prepare(connection: &mut PgConnection) -> Result<Session, sqlx::Error> {
    // A simple query, because behind PgBouncer an unnamed prepared statement may be gone when it is executed.
    let statement = sqlx::raw_sql(concat!(
        "select version() as version, pg_is_in_recovery() as is_standby,
                to_regclass('pg_catalog.pg_dist_local_group') is not null as has_citus,
                (select source <> 'client' from pg_settings where name = 'application_name') as is_pooled,
                set_config('tcp_user_timeout', '30s', false), set_config('tcp_keepalives_idle', '30', false),
                set_config('tcp_keepalives_count', '3', false),
                set_config('tcp_keepalives_interval', '10', false), ",
        waits_for_standby!()
    ));
    let row = match statement.fetch_one(&mut *connection).await {
        Ok(row) => row,
        Err(error) => {
            // Another engine may not know these settings.
            let version = sqlx::raw_sql("select version() as version")
                .fetch_one(connection)
                .await;
            let version: Result<String, _> = version.and_then(|row| row.try_get("version"));
            check_engine(&version.unwrap_or_default())?;
            return Err(error);
        }
    };
    check_engine(row.try_get("version")?)?;
    // The standby may lack the last commits.
    if row.try_get("is_standby")? {
        return Err(std::io::Error::other("this server is a standby").into());
    }
    if row.try_get("has_citus")? {
        check_citus_node(connection).await?;
    }
    // The name arrives with the first message of a connection. A pooler sets it later, in a session that was there before.
    let is_pooled: bool = row.try_get("is_pooled")?;
    Ok(Session {
        is_pooled,
        forgets_statements: is_pooled && !keeps_statements(connection).await?,
        waits_for_standby: row.try_get("waits_for_standby")?,
    })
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

/// Refuses a worker of Citus. It has some of fencegate's functions, but not the fences.
async fn check_citus_node(connection: &mut PgConnection) -> Result<(), sqlx::Error> {
    let worker = sqlx::raw_sql("select from pg_catalog.pg_dist_local_group where groupid <> 0");
    match worker.fetch_all(connection).await?.is_empty() {
        true => Ok(()),
        false => Err(sqlx::Error::Configuration(
            "this server is a worker of Citus: name the coordinator, which has the fences".into(),
        )),
    }
}

/// Returns whether a pooler renames prepared statements, as PgBouncer does since version 1.21 with `max_prepared_statements`. Then it also
/// prepares them in each session that needs them.
async fn keeps_statements(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let mut transaction = connection.begin().await?;
    let own_name = "select exists (select from pg_prepared_statements where name like 'sqlx%' and statement = current_query())";
    let has_own_name = sqlx::query_scalar::<_, bool>(own_name)
        .fetch_one(&mut *transaction)
        .await;
    transaction.rollback().await?;
    match has_own_name {
        // Another client has prepared a statement under the same name.
        Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some("42P05") => Ok(false),
        has_own_name => Ok(!has_own_name?),
    }
}
