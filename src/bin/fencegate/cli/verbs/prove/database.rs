//! The test database of `prove`: triggers that report changes, and locks that stop a write.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use fencegate::{DatabaseError, internal::database::postgres};
use sqlx::{
    AssertSqlSafe, Postgres, Row,
    pool::PoolConnection,
    postgres::{PgListener, types::Oid},
};
use tokio::time::sleep;

use super::{
    lost_update::RowChange,
    trial::{POLL_INTERVAL, Progress},
};
use crate::cli::verbs::protect::find_table;

/// Classes of the advisory locks, as in `triggers.sql`.
const TABLE_LOCK: i32 = 741_101;
const SESSION_LOCK: i32 = 741_102;

const LOCK: &str = "pg_advisory_lock($1, key)";
const UNLOCK: &str = "pg_advisory_unlock($1, key)";

const CHANNEL: &str = "fencegate_prove";

/// How long the sessions of a program that has just ended may take to end, too.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns what the database has in common with production databases. The sessions of other roles have no visible type.
const SIGN_OF_PRODUCTION_QUERY: &str = r#"
    select case when concat_ws(' ', current_database(), $1) ~* '(^|[^a-z])(prod|production|prd|live)([^a-z]|$)' then 'its name says so'
                when count(*) > 0 then format('%s other sessions use it, one of them of "%s"', count(*), min(application_name)) end
      from pg_stat_activity
     where datname = current_database() and usesysid is not null and pid <> pg_backend_pid()
       and coalesce(backend_type, 'client backend') = 'client backend'"#;

/// Tables, each with the statements that create its triggers.
const TABLES_QUERY: &str = "
    select c.oid, format(
        'create trigger fencegate_prove_stop before update or delete on %1$s
             for each statement execute function pg_temp.stop_write();
         create trigger fencegate_prove_report after insert or update or delete on %1$s
             for each row execute function pg_temp.report_change(%2$L);',
        c.oid::regclass,
        array(select a.attname from pg_index i join pg_attribute a on a.attrelid = c.oid and a.attnum = any (i.indkey)
               where i.indrelid = c.oid and i.indisprimary)) as triggers
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'p') and not c.relispartition and c.relpersistence <> 't'
       and n.nspname not in ('pg_catalog', 'information_schema', 'fencegate')
       and has_table_privilege(c.oid, 'trigger') and ($1 = '{}' or c.oid = any ($1))";

const WAITING_WRITE_QUERY: &str = r"
    select l.pid, l.objid, l.objid::regclass::text, regexp_replace(coalesce(a.query, ''), '\s+', ' ', 'g')
      from pg_locks l left join pg_stat_activity a on a.pid = l.pid
     where l.locktype = 'advisory' and l.classid::int = $1 and not l.granted
       and l.database = (select d.oid from pg_database d where d.datname = current_database())
     limit 1";

pub struct TestDatabase {
    /// Name and server.
    pub address: String,
    /// The session with the triggers' functions.
    triggers: PoolConnection<Postgres>,
    /// The session that has the locks and receives the changes. If this process is killed, Postgres releases the locks
    /// with it, while the other session waits for the stopped write before it can drop the triggers.
    control: PgListener,
    tables: Vec<i32>,
}

/// A write that waits for the lock of its table.
pub struct WaitingWrite {
    session: i32,
    table_key: i32,
    pub table: String,
    pub statement: String,
}

impl TestDatabase {
    /// Opens the database, unless it may be a production database. `confirmed_name` confirms that it is not.
    pub async fn open(url: &str, confirmed_name: Option<&str>) -> anyhow::Result<Self> {
        ensure!(
            !url.starts_with("sqlite:"),
            "prove needs Postgres, and the database is SQLite"
        );
        let pool = postgres::connect(url, &postgres::PoolSize::default())?;
        let mut triggers = postgres::acquire(&pool).await?;
        let name: String = sqlx::query_scalar("select current_database()::text")
            .fetch_one(&mut *triggers)
            .await?;
        let host = pool.connect_options().get_host().to_owned();
        let address = format!("{name} at {host}:{}", pool.connect_options().get_port());
        if let Some(confirmed) = confirmed_name {
            ensure!(
                confirmed == name,
                "--test-database names {confirmed}, but this is {address}"
            );
        }
        let started = Instant::now();
        while confirmed_name.is_none() {
            let query = sqlx::query_scalar(SIGN_OF_PRODUCTION_QUERY).bind(&host);
            let Some(sign): Option<String> = query.fetch_one(&mut *triggers).await? else {
                break;
            };
            // The session of a program that has just ended may still be there.
            ensure!(
                started.elapsed() < DISCONNECT_TIMEOUT,
                "{address} may be a production database: {sign}. The command could lose data there, so it was not \
                    started. If it is a test database, add --test-database {name}"
            );
            sleep(POLL_INTERVAL).await;
        }
        let mut control = PgListener::connect_with(&pool).await?;
        control.listen(CHANNEL).await?;
        // Names of tables contain their schema.
        sqlx::query("set search_path = pg_catalog")
            .execute(&mut control)
            .await?;
        Ok(Self {
            address,
            triggers,
            control,
            tables: Vec::new(),
        })
    }

    /// Creates the triggers on the named tables, or on all.
    pub async fn create_triggers(&mut self, names: &[String]) -> anyhow::Result<()> {
        let mut chosen: Vec<Oid> = Vec::new();
        for name in names {
            chosen.push(find_table(&mut self.triggers, name).await?.try_get("oid")?);
        }
        let tables = sqlx::query(TABLES_QUERY)
            .bind(chosen)
            .fetch_all(&mut *self.triggers)
            .await?;
        let address = &self.address;
        ensure!(
            !tables.is_empty(),
            "this role may not create triggers on any table in {address}: connect as the owner"
        );
        let mut statements = format!(
            "set lock_timeout = '5s'; set client_min_messages = warning; {}",
            include_str!("triggers.sql")
        );
        for table in &tables {
            statements += table.try_get("triggers")?;
            self.tables.push(table.try_get::<Oid, _>("oid")?.0.cast_signed());
        }
        let created = sqlx::raw_sql(AssertSqlSafe(statements))
            .execute(&mut *self.triggers)
            .await;
        created
            .map_err(DatabaseError::from)
            .context("creating triggers")?;
        Ok(())
    }

    /// Makes all updates and deletions wait. Returns how often each table has been read until now.
    pub async fn hold_writes(&mut self) -> Result<HashMap<String, i64>, DatabaseError> {
        self.call(LOCK, TABLE_LOCK, &self.tables.clone()).await?;
        let query = "select relid::regclass::text, seq_scan + coalesce(idx_scan, 0) from pg_stat_user_tables";
        let scans: Vec<(String, i64)> = sqlx::query_as(query).fetch_all(&mut self.control).await?;
        Ok(scans.into_iter().collect())
    }

    pub async fn waiting_write(&mut self) -> Result<Option<WaitingWrite>, DatabaseError> {
        let query = sqlx::query_as(WAITING_WRITE_QUERY).bind(TABLE_LOCK);
        let write: Option<(i32, Oid, String, String)> = query.fetch_optional(&mut self.control).await?;
        Ok(write.map(|(session, oid, table, statement)| {
            let table_key = oid.0.cast_signed();
            WaitingWrite {
                session,
                table_key,
                table,
                statement,
            }
        }))
    }

    /// Lets a waiting write go on, and no later one.
    pub async fn let_pass(&mut self, write: &WaitingWrite) -> Result<(), DatabaseError> {
        // Postgres grants locks in the order of the requests.
        let functions = format!("{UNLOCK}, {LOCK}");
        self.call(&functions, TABLE_LOCK, &[write.table_key]).await
    }

    /// Stops a waiting write, and lets all others go on.
    pub async fn stop(&mut self, write: &WaitingWrite) -> Result<(), DatabaseError> {
        self.call(LOCK, SESSION_LOCK, &[write.session]).await?;
        self.call(UNLOCK, TABLE_LOCK, &self.tables.clone()).await
    }

    pub async fn resume(&mut self, write: &WaitingWrite) -> Result<(), DatabaseError> {
        self.call(UNLOCK, SESSION_LOCK, &[write.session]).await
    }

    async fn call(&mut self, functions: &str, class: i32, keys: &[i32]) -> Result<(), DatabaseError> {
        let statement = format!("select {functions} from unnest($2::int[]) key");
        let statement = sqlx::query(AssertSqlSafe(statement)).bind(class).bind(keys);
        statement.execute(&mut self.control).await?;
        Ok(())
    }

    /// Returns how far another session came that waits for a lock of the session with the stopped write.
    pub async fn blocked_progress(
        &mut self,
        write: &WaitingWrite,
    ) -> Result<Option<Progress>, DatabaseError> {
        // A session that waits for a row has a lock on it of the type `tuple`.
        let query = "
            select bool_or(exists (select from pg_locks r where r.pid = l.pid and r.relation = $2 and r.locktype = 'relation' and r.granted)
                           and exists (select from pg_locks r where r.pid = l.pid and r.relation <> $2 and r.locktype = 'tuple'))
              from pg_locks l where not l.granted and $1 = any (pg_blocking_pids(l.pid))";
        let has_read: Option<bool> = sqlx::query_scalar(query)
            .bind(write.session)
            .bind(Oid(write.table_key.cast_unsigned()))
            .fetch_one(&mut self.control)
            .await?;
        Ok(has_read.map(|has_read| match has_read {
            true => Progress::BlockedElsewhere,
            false => Progress::KeptApart,
        }))
    }

    /// Returns the changes that were committed since the last call, in the order of the commits.
    pub async fn committed_changes(&mut self) -> anyhow::Result<Vec<RowChange>> {
        // An empty notification follows those of all earlier commits.
        let notify = sqlx::query("select pg_notify($1, '')").bind(CHANNEL);
        notify.execute(&mut self.control).await?;
        let mut changes = Vec::new();
        loop {
            let notification = self.control.recv().await?;
            if notification.payload().is_empty() {
                return Ok(changes);
            }
            changes.push(serde_json::from_str(notification.payload())?);
        }
    }

    /// Drops the triggers, and disconnects the stopped write. If this fails, Postgres does it when the sessions end.
    pub async fn close(mut self) {
        let statements = format!(
            "select pg_terminate_backend(pid) from pg_locks
              where locktype = 'advisory' and classid::int in ({TABLE_LOCK}, {SESSION_LOCK}) and not granted
                and database = (select oid from pg_database where datname = current_database());
             select pg_advisory_unlock_all()"
        );
        let _ = sqlx::raw_sql(AssertSqlSafe(statements))
            .execute(&mut self.control)
            .await;
        let drop_triggers =
            sqlx::raw_sql("drop function pg_temp.stop_write(), pg_temp.report_change() cascade");
        let _ = drop_triggers.execute(&mut *self.triggers).await;
    }
}
