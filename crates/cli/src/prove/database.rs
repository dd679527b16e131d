//! The test database of `prove`: triggers that report changes, and locks that stop a write.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, ensure};
use fencegate::{
    DatabaseError,
    internal::{database::postgres, text::shell_word},
};
use serde::Deserialize;
use sqlx::{
    AssertSqlSafe, Postgres,
    pool::PoolConnection,
    postgres::{PgListener, types::Oid},
};
use tokio::time::sleep;

use super::{
    committed_row::{CommittedRow, RowSource},
    statement::WriteStatement,
};
use crate::protection::tables::find_table;

pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Classes of the advisory locks, as in `triggers.sql`.
const TABLE_LOCK: i32 = 741_101;
const SESSION_LOCK: i32 = 741_102;
const STATE_LOCK: i32 = 741_103;

const LOCK: &str = "pg_advisory_lock($1, key)";
const UNLOCK: &str = "pg_advisory_unlock($1, key)";

const WRITE_CHANNEL: &str = "fencegate_prove_write";
const SOURCE_CHANNEL: &str = "fencegate_prove_source";
const ROW_CHANNEL: &str = "fencegate_prove_row";

const MAX_VIOLATIONS: usize = 10;

/// How long the sessions of a program that has just ended may take to end, too.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Matches `shop_prod` and `proddb`, but neither `products` nor `delivery`.
const PRODUCTION_NAME: &str = "(?x) (^|[^a-z]) (app|db|my|pg|postgres|sql)? (prod|production|prd|live)
    (app|cluster|data|database|db|pg|postgres|server|sql)? ([^a-z]|$)";

/// Returns why the database looks like a production database, or null. The `backend_type` of another role's
/// session is not visible, so such a session counts as a client.
const SIGN_OF_PRODUCTION_QUERY: &str = r#"
    select case when concat_ws(' ', current_database(), $1) ~* $2 then 'its name says so'
                when count(*) > 0 then format('%s other sessions use it, one of them of "%s"', count(*), min(application_name)) end
      from pg_stat_activity
     where datname = current_database() and usesysid is not null and pid <> pg_backend_pid()
       and coalesce(backend_type, 'client backend') = 'client backend'"#;

/// Lists the tables, each with the statements that create its triggers. Partitions inherit only the row
/// trigger.
///
/// The second argument of that trigger lists the columns that differ even between duplicates: generated
/// values, a surrogate key, and timestamps outside unique keys.
const TABLES_QUERY: &str = "
    select c.oid, (
        select string_agg(format(
            'create trigger fencegate_prove_stop before insert or update or delete on %s
                 for each statement execute function pg_temp.stop_write();', p.relid), '')
          from (select c.oid::regclass union select relid from pg_partition_tree(c.oid)) p (relid)
    ) || format(
        'create trigger fencegate_prove_report after insert or update or delete on %1$s
             for each row execute function pg_temp.report_change(%2$L, %3$L);',
        c.oid::regclass,
        array(select a.attname from pg_index i join pg_attribute a on a.attrelid = c.oid and a.attnum = any (i.indkey)
               where i.indrelid = c.oid and i.indisprimary),
        array(select a.attname
                from pg_attribute a left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum),
                     lateral (select array(select k.contype::text from pg_constraint k
                                            where k.conrelid = c.oid and a.attnum = any (k.conkey))) k (keys)
               where a.attrelid = c.oid and (
                     a.attidentity <> '' or a.attgenerated <> ''
                     or pg_get_expr(d.adbin, c.oid) ~ 'nextval|random|uuid'
                     or (a.attname = 'id' or a.atttypid = 'uuid'::regtype)
                        and keys && '{p}' and not keys && '{f}'
                     or a.atttypid = any ('{timestamp,timestamptz}'::regtype[]) and not keys && '{p,u}'))
    ) as triggers
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'p') and not c.relispartition and c.relpersistence <> 't'
       and n.nspname not in ('pg_catalog', 'information_schema', 'fencegate')
       and has_table_privilege(c.oid, 'trigger') and ($1 = '{}' or c.oid = any ($1))";

const COLUMNS_QUERY: &str = "
    select distinct lower(a.attname::text) from pg_attribute a join pg_class c on c.oid = a.attrelid
     where c.relkind in ('r', 'p', 'v', 'm', 'f') and c.relpersistence <> 't' and not c.relispartition";

const UNWATCHED_TABLE_QUERY: &str = "
    select min(c.oid::regclass::text) from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'p') and c.relpersistence <> 't'
       and n.nspname not in ('pg_catalog', 'information_schema', 'fencegate')
       and has_table_privilege($1::name, c.oid, 'insert, update, delete')
       and not exists (select from pg_trigger t where t.tgrelid = c.oid and t.tgname = 'fencegate_prove_stop')";

/// Settings of the control session. The search path makes table names include their schema. A login that has
/// assumed another role switches back, because it could otherwise neither see nor signal its own sessions.
const CONTROL_SETTINGS: &str = "
    set search_path = pg_catalog;
    select set_config('role', 'none', false) where not pg_has_role('pg_read_all_stats', 'usage')";

/// Finds a session that waits for one of the sessions `$1`, and returns two flags:
///
/// - whether it waits for a table that those sessions have not locked explicitly;
/// - whether it has read the table `$2`, and waits for a row of another table. A session that waits for a row
///   has a lock of the type `tuple` on it. A partition counts as its table.
const BLOCKER_QUERY: &str = "
    with locks as (select *, coalesce(pg_partition_root(relation), relation) as root from pg_locks)
    select l.locktype = 'relation' and not exists (
               select from locks r where r.pid = any ($1) and r.relation = l.relation and r.granted
                  and r.mode not in ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')),
           exists (select from locks r where r.pid = l.pid and r.root = $2 and r.granted) and
           exists (select from locks r where r.pid = l.pid and r.root <> $2 and r.locktype = 'tuple')
      from locks l where not l.granted and l.pid <> all ($1) and $1 && pg_blocking_pids(l.pid)
     order by 1 desc, 2 desc limit 1";

/// Reads the state of the stopped session. The numbers 1 to 3 are the keys of the advisory locks that
/// `triggers.sql` takes.
const STOPPED_SESSION_QUERY: &str = "
    select coalesce(a.state like 'idle%', false) as is_idle,
           coalesce(a.state = 'active' and a.wait_event_type is distinct from 'Client', false)
               and pg_blocking_pids($2) = '{}' as is_running,
           1 = any (l.keys) as is_open,
           2 = any (l.keys) as has_changed_rows,
           3 = any (l.keys) as has_unused_snapshot,
           exists (select from pg_locks r join pg_stat_user_tables t on t.relid = r.relation
                    where r.pid = $2 and r.mode = 'RowShareLock' and t.schemaname <> 'fencegate')
               and a.backend_xid is not null as has_locked_rows
      from (select array(select objid::int from pg_locks
                          where locktype = 'advisory' and classid::int = $1 and pid = $2) as keys) l
      left join pg_stat_activity a on a.pid = $2";

/// The exclusive advisory locks of the sessions `$1`, with their keys as the application wrote them.
const ADVISORY_LOCKS_QUERY: &str = "
    select case objsubid when 1 then (classid::bigint << 32 | objid::bigint)::text
                         else format('(%s, %s)', classid::int, objid::int) end, pid
      from pg_locks where locktype = 'advisory' and mode = 'ExclusiveLock' and granted and pid = any ($1)";

const WAITING_WRITE_QUERY: &str = "
    select l.pid, l.objid, l.objid::regclass::text, coalesce(a.query, '')
      from pg_locks l left join pg_stat_activity a on a.pid = l.pid
     where l.locktype = 'advisory' and l.classid::int = $1 and not l.granted
       and l.database = (select d.oid from pg_database d where d.datname = current_database())
     order by l.waitstart";

pub struct TestDatabase {
    /// The database's name, host and port.
    pub address: String,
    /// The session that owns the triggers' temporary functions.
    triggers: PoolConnection<Postgres>,
    /// The session that holds the locks and receives the changes. It must be a separate session: if this
    /// process is killed, Postgres releases the locks when this session ends. The other session has to wait
    /// for the stopped write before it can drop the triggers.
    control: PgListener,
    tables: Vec<i32>,
    columns: Arc<HashSet<String>>,
    /// The sources that rows refer to, by their ids.
    sources: HashMap<i64, Arc<RowSource>>,
    /// The sessions that were there before the command first started.
    other_sessions: Vec<i32>,
}

/// A write that waits for the lock of its table.
pub struct WaitingWrite {
    pub write: WriteStatement,
    table_key: i32,
}

/// A write that waits for the lock of its session.
pub struct StoppedWrite {
    pub write: WriteStatement,
    /// The sessions of the first copy that were about to write.
    pub writers: Vec<i32>,
    /// The exclusive advisory locks of the first copy, each with its session.
    pub advisory_locks: BTreeMap<String, i32>,
    /// All sessions of the first copy.
    sessions: Vec<i32>,
    table_key: i32,
}

/// The state of the session with the stopped write. All fields are false once the session is gone.
#[derive(Deserialize)]
pub struct StoppedSession {
    pub is_idle: bool,
    is_running: bool,
    /// The stopped transaction has neither committed nor failed.
    pub is_open: bool,
    pub has_changed_rows: bool,
    pub has_locked_rows: bool,
    /// The transaction runs above read committed, and has not read the table that it writes to.
    pub has_unused_snapshot: bool,
}

/// What the second copy waits for in Postgres.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// A row lock, table lock or advisory lock of the first copy.
    Lock,
    /// An advisory lock that the second copy has tried to take, and was denied. See `try_lock.rs`.
    TryLock,
    /// A row in another table, after the second copy has read the table of the stopped write.
    RowElsewhere,
    /// A table that the first copy only reads or writes, and has not locked explicitly. It would be free if
    /// the pause fell between two transactions.
    TableInUse,
}

/// What has been committed in a period.
#[derive(Default)]
pub struct Commits {
    /// The writes of each transaction, by its id. They may have changed no row.
    pub transactions: BTreeMap<String, Vec<WriteStatement>>,
    /// The changed rows, in the order of the commits.
    pub rows: Vec<CommittedRow>,
}

#[derive(Deserialize)]
struct WriteNotification {
    transaction: String,
    #[serde(flatten)]
    write: WriteStatement,
}

impl TestDatabase {
    /// Opens the database, and fails if it may be a production database. The user can skip that check by
    /// confirming the database's name.
    pub async fn open(url: &str, confirmed_name: Option<&str>) -> anyhow::Result<Self> {
        ensure!(
            !url.starts_with("sqlite:"),
            "prove needs Postgres, and the database is SQLite"
        );
        let size = postgres::PoolSize {
            connections: 2,
            ..Default::default()
        };
        let pool = postgres::connect(url, &size)?;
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
            let query = sqlx::query_scalar(SIGN_OF_PRODUCTION_QUERY)
                .bind(&host)
                .bind(PRODUCTION_NAME);
            let Some(sign): Option<String> = query.fetch_one(&mut *triggers).await? else {
                break;
            };
            // The session of a program that has just ended may still be there.
            ensure!(
                started.elapsed() < DISCONNECT_TIMEOUT,
                "{address} may be a production database: {sign}. The command could lose data there, so it was not \
                    started. If it is a test database, add --test-database {}",
                shell_word(&name)
            );
            sleep(POLL_INTERVAL).await;
        }
        // Opens the pool's second connection for the listener. sqlx would report any failure as a timeout.
        drop(postgres::acquire(&pool).await?);
        let mut control = PgListener::connect_with(&pool)
            .await
            .map_err(DatabaseError::from)?;
        control
            .listen_all([WRITE_CHANNEL, SOURCE_CHANNEL, ROW_CHANNEL])
            .await?;
        sqlx::raw_sql(CONTROL_SETTINGS).execute(&mut control).await?;
        let columns: Vec<String> = sqlx::query_scalar(COLUMNS_QUERY).fetch_all(&mut control).await?;
        let mut database = Self {
            address,
            triggers,
            control,
            tables: Vec::new(),
            columns: Arc::new(columns.into_iter().collect()),
            sources: HashMap::new(),
            other_sessions: Vec::new(),
        };
        database.other_sessions = database.new_sessions().await?;
        Ok(database)
    }

    /// Creates the triggers on the named tables, or on all.
    pub async fn create_triggers(&mut self, names: &[String]) -> anyhow::Result<()> {
        let mut chosen: Vec<Oid> = Vec::new();
        for name in names {
            chosen.push(find_table(&mut self.triggers, name).await?.oid);
        }
        let tables: Vec<(Oid, String)> = sqlx::query_as(TABLES_QUERY)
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
        for (oid, triggers) in &tables {
            statements += triggers;
            self.tables.push(oid.0.cast_signed());
        }
        let created = sqlx::raw_sql(AssertSqlSafe(statements))
            .execute(&mut *self.triggers)
            .await;
        created
            .map_err(DatabaseError::from)
            .context("creating triggers")?;
        Ok(())
    }

    /// Returns a table that this role can write to, but that lacks the triggers.
    pub async fn unwatched_table(&mut self) -> Result<Option<String>, DatabaseError> {
        let role: String = sqlx::query_scalar("select current_user::text")
            .fetch_one(&mut *self.triggers)
            .await?;
        Ok(sqlx::query_scalar(UNWATCHED_TABLE_QUERY)
            .bind(role)
            .fetch_one(&mut self.control)
            .await?)
    }

    /// Runs the user's invariant, and returns the first rows that are not just `true`, as JSON.
    pub async fn violations(&mut self, check: &str) -> anyhow::Result<Vec<String>> {
        let check = check.trim_end().trim_end_matches(';');
        let query = format!(
            "select row_to_json(c.*)::text from ({check}\n) c where (c.*)::text <> '(t)' limit {MAX_VIOLATIONS}"
        );
        let rows = sqlx::query_scalar(AssertSqlSafe(query))
            .fetch_all(&mut *self.triggers)
            .await;
        rows.map_err(|error| match error.as_database_error() {
            Some(error) => anyhow!("the query of --check failed: {}", error.message()),
            None => DatabaseError::from(error).into(),
        })
    }

    /// Makes all writes to the tables with triggers wait. Returns the total number of table scans so far.
    pub async fn hold_writes(&mut self) -> Result<i64, DatabaseError> {
        self.call(LOCK, TABLE_LOCK, &self.tables.clone()).await?;
        let query = "select coalesce(sum(seq_scan + coalesce(idx_scan, 0)), 0)::bigint
                       from pg_stat_user_tables where schemaname <> 'fencegate'";
        Ok(sqlx::query_scalar(query).fetch_one(&mut self.control).await?)
    }

    pub async fn waiting_write(&mut self) -> Result<Option<WaitingWrite>, DatabaseError> {
        // Query twice. The statement's text comes from a snapshot that may be older than the wait, and the
        // second query has a new snapshot.
        if self.waiting_writes().await?.is_empty() {
            return Ok(None);
        }
        Ok(self.waiting_writes().await?.into_iter().next())
    }

    async fn waiting_writes(&mut self) -> Result<Vec<WaitingWrite>, DatabaseError> {
        let query = sqlx::query_as(WAITING_WRITE_QUERY).bind(TABLE_LOCK);
        let rows: Vec<(i32, Oid, String, String)> = query.fetch_all(&mut self.control).await?;
        let writes = rows
            .into_iter()
            .map(|(session, oid, table, statement)| WaitingWrite {
                write: WriteStatement {
                    session,
                    table,
                    statement,
                    known_columns: self.columns.clone(),
                },
                table_key: oid.0.cast_signed(),
            });
        Ok(writes.collect())
    }

    /// Lets this write proceed, with all others that already wait for its table. New writes still wait.
    pub async fn let_pass(&mut self, write: &WaitingWrite) -> Result<(), DatabaseError> {
        // Postgres grants locks in the order of the requests.
        let functions = format!("{UNLOCK}, {LOCK}");
        self.call(&functions, TABLE_LOCK, &[write.table_key]).await
    }

    /// Stops a waiting write, and lets all others go on.
    pub async fn stop(&mut self, waiting: WaitingWrite) -> Result<StoppedWrite, DatabaseError> {
        let WaitingWrite { write, table_key } = waiting;
        let writers = self
            .waiting_writes()
            .await?
            .iter()
            .map(|other| other.write.session)
            .collect();
        let mut sessions = self.new_sessions().await?;
        sessions.push(write.session);
        let advisory_locks = self.advisory_locks().await?;
        self.call(LOCK, SESSION_LOCK, &[write.session]).await?;
        self.call(UNLOCK, TABLE_LOCK, &self.tables.clone()).await?;
        Ok(StoppedWrite {
            write,
            writers,
            advisory_locks,
            sessions,
            table_key,
        })
    }

    pub async fn advisory_locks(&mut self) -> Result<BTreeMap<String, i32>, DatabaseError> {
        let query = sqlx::query_as(ADVISORY_LOCKS_QUERY).bind(self.new_sessions().await?);
        let locks: Vec<(String, i32)> = query.fetch_all(&mut self.control).await?;
        Ok(locks.into_iter().collect())
    }

    /// Terminates the session of the stopped write, and those with the advisory locks of its copy.
    pub async fn disconnect(&mut self, stopped: &StoppedWrite) -> anyhow::Result<()> {
        let holders = stopped.advisory_locks.values().copied();
        self.terminate(holders.chain([stopped.write.session]).collect())
            .await
    }

    /// Terminates the sessions of the waiting writes, and lets later writes go on.
    pub async fn discard_writes(&mut self) -> anyhow::Result<()> {
        let waiting = self.waiting_writes().await?;
        self.terminate(waiting.iter().map(|one| one.write.session).collect())
            .await?;
        Ok(self.call(UNLOCK, TABLE_LOCK, &self.tables.clone()).await?)
    }

    async fn terminate(&mut self, sessions: Vec<i32>) -> anyhow::Result<()> {
        let query = "select pg_terminate_backend(pid, 5000) from pg_stat_activity where pid = any ($1)";
        let terminated = sqlx::query(query).bind(sessions).execute(&mut self.control).await;
        terminated
            .map_err(DatabaseError::from)
            .context("disconnecting a copy of the command")?;
        Ok(())
    }

    /// Lets the stopped write go on, and waits until Postgres has run it as far as it can.
    pub async fn resume(
        &mut self,
        write: &WriteStatement,
        timeout: Duration,
    ) -> anyhow::Result<StoppedSession> {
        self.call(UNLOCK, SESSION_LOCK, &[write.session]).await?;
        let started = Instant::now();
        while self.stopped_session(write).await?.is_running && started.elapsed() < timeout {
            sleep(POLL_INTERVAL).await;
        }
        self.stopped_session(write).await
    }

    pub async fn stopped_session(&mut self, write: &WriteStatement) -> anyhow::Result<StoppedSession> {
        let query = format!("select row_to_json(s)::text from ({STOPPED_SESSION_QUERY}) s");
        let query = sqlx::query_scalar(AssertSqlSafe(query))
            .bind(STATE_LOCK)
            .bind(write.session);
        let session: String = query.fetch_one(&mut self.control).await?;
        Ok(serde_json::from_str(&session)?)
    }

    /// Gives the sessions of killed copies time to end, so that the next trial does not see their writes.
    pub async fn wait_for_disconnects(&mut self) -> Result<(), DatabaseError> {
        let started = Instant::now();
        while !self.new_sessions().await?.is_empty() && started.elapsed() < DISCONNECT_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn new_sessions(&mut self) -> Result<Vec<i32>, DatabaseError> {
        let query = "select pid from pg_stat_activity
                      where datname = current_database() and usesysid is not null and pid <> all ($1)";
        let query = sqlx::query_scalar(query).bind(&self.other_sessions);
        Ok(query.fetch_all(&mut self.control).await?)
    }

    async fn call(&mut self, functions: &str, class: i32, keys: &[i32]) -> Result<(), DatabaseError> {
        let statement = format!("select {functions} from unnest($2::int[]) key");
        let statement = sqlx::query(AssertSqlSafe(statement)).bind(class).bind(keys);
        statement.execute(&mut self.control).await?;
        Ok(())
    }

    /// Returns the lock of the first copy that the second copy waits for.
    pub async fn blocker(&mut self, stopped: &StoppedWrite) -> Result<Option<Blocker>, DatabaseError> {
        let wait: Option<(bool, bool)> = sqlx::query_as(BLOCKER_QUERY)
            .bind(&stopped.sessions)
            .bind(Oid(stopped.table_key.cast_unsigned()))
            .fetch_optional(&mut self.control)
            .await?;
        Ok(wait.map(|wait| match wait {
            (true, _) => Blocker::TableInUse,
            (_, true) => Blocker::RowElsewhere,
            _ => Blocker::Lock,
        }))
    }

    /// Adds what has been committed since the last call.
    pub async fn receive(&mut self, commits: &mut Commits) -> anyhow::Result<()> {
        // Send an empty notification as an end marker. It arrives after those of all earlier commits.
        let notify = sqlx::query("select pg_notify($1, '')").bind(ROW_CHANNEL);
        notify.execute(&mut self.control).await?;
        loop {
            let notification = self.control.recv().await?;
            match (notification.channel(), notification.payload()) {
                (_, "") => return Ok(()),
                (SOURCE_CHANNEL, source) => {
                    let (id, source) = serde_json::from_str(source)?;
                    self.sources.entry(id).or_insert_with(|| Arc::new(source));
                }
                (ROW_CHANNEL, row) => commits.rows.push(CommittedRow::parse(row, &self.sources)?),
                (_, write) => {
                    let WriteNotification {
                        transaction,
                        mut write,
                    } = serde_json::from_str(write)?;
                    write.known_columns = self.columns.clone();
                    commits.transactions.entry(transaction).or_default().push(write);
                }
            }
        }
    }

    /// Terminates the sessions of all stopped or waiting writes, and drops the triggers.
    pub async fn close(mut self) -> Result<(), DatabaseError> {
        let statements = format!(
            "select pg_terminate_backend(pid) from pg_locks
              where locktype = 'advisory' and classid::int in ({TABLE_LOCK}, {SESSION_LOCK}) and not granted
                and database = (select oid from pg_database where datname = current_database());
             select pg_advisory_unlock_all()"
        );
        let _ = sqlx::raw_sql(AssertSqlSafe(statements))
            .execute(&mut self.control)
            .await;
        let drop_triggers = sqlx::raw_sql(include_str!("drop_triggers.sql"));
        drop_triggers.execute(&mut *self.triggers).await?;
        Ok(())
    }
}
