//! Keeps the job's tables protected: gives optional mode to new, replaced and damaged tables, protects new
//! partitions, and describes the tables that stay unprotected. `sql/protections/unfenced_tables.sql` decides
//! which tables count.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use fencegate::{
    DatabaseError, FenceName, PrimaryPool,
    internal::{
        database::{SqlState, postgres},
        lease::OuterLeases,
        text::shell_word,
    },
};
use sqlx::{FromRow, postgres::types::Oid};

use crate::protection::{self, TableOutcome};

/// The longest wait for the locks of a table and its partitions. Their writers queue meanwhile.
const MAX_LOCK_TIMEOUT: Duration = Duration::from_millis(800);

/// Lets the writers of a busy table catch up between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The list takes seconds for thousands of tables. This limit is for a server that has gone silent.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// How many tables a message names.
const MAX_NAMED_TABLES: usize = 10;

const LIST_QUERY: &str = "
    select t.*, pg_has_role(c.relowner, 'usage') as is_owned, c.relowner::regrole::text as owner,
           c.relkind = 'v' as is_view, c.relkind = 'p' as is_partitioned
      from fencegate.unfenced_tables($1, coalesce($2, current_user)) with ordinality t
      join pg_class c on c.oid = t.relation order by t.ordinality";

pub struct TableRepair<'a> {
    pub pool: &'a PrimaryPool,
    pub fence: &'a FenceName,
    /// Their tokens let the repair change a protected schema.
    pub leases: &'a OuterLeases,
    /// The job's role, if that is not the pool's.
    pub role: Option<&'a str>,
    pub ttl: Duration,
}

/// A row of [`LIST_QUERY`].
#[derive(FromRow)]
struct UnfencedTable {
    #[sqlx(rename = "relation")]
    oid: Oid,
    name: String,
    problem: String,
    is_optional: bool,
    is_required: bool,
    is_owned: bool,
    is_view: bool,
    is_partitioned: bool,
    owner: String,
    flags: Vec<String>,
    schema_fence: Option<String>,
}

impl TableRepair<'_> {
    /// Protects the tables that this role may, and tries busy ones again until `timeout`. Returns a
    /// description of the tables that would still accept the job's stale writes, if there are any.
    pub async fn run(&self, timeout: Duration) -> anyhow::Result<Option<String>> {
        let give_up = Instant::now() + timeout;
        let mut failures = HashMap::new();
        let mut tables = self.list().await?;
        let mut attempts: Vec<_> = tables.iter().filter(|table| table.may_be_repaired()).collect();
        while !attempts.is_empty() {
            for table in attempts {
                failures.insert(table.oid, self.protect(table).await?);
            }
            tables = self.list().await?;
            // Another program may have created a table meanwhile.
            let is_worth_retry = |table: &&UnfencedTable| {
                let failure = failures.get(&table.oid);
                let is_temporary = failure.is_none_or(|failure| failure.as_ref().is_some_and(is_busy));
                table.is_required && table.may_be_repaired() && is_temporary && Instant::now() < give_up
            };
            attempts = tables.iter().filter(is_worth_retry).collect();
            if !attempts.is_empty() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        tables.retain(|table| table.is_required);
        Ok((!tables.is_empty()).then(|| describe(&tables, &failures)))
    }

    /// Describes the tables that would accept the job's stale writes, and that [`Self::run`] would not even
    /// try to protect.
    pub async fn find_unrepairable(&self) -> anyhow::Result<Option<String>> {
        let mut tables = self.list().await?;
        tables.retain(|table| table.is_required && !table.may_be_repaired());
        Ok((!tables.is_empty()).then(|| describe(&tables, &HashMap::new())))
    }

    async fn list(&self) -> Result<Vec<UnfencedTable>, DatabaseError> {
        let mut transaction = postgres::begin_without_standby_check(self.pool).await?;
        let query = sqlx::query_as(LIST_QUERY)
            .bind(self.fence.as_str())
            .bind(self.role);
        let rows = tokio::time::timeout(LIST_TIMEOUT, query.fetch_all(&mut *transaction)).await;
        let rows =
            rows.map_err(|_| DatabaseError::Unavailable("no list of the unprotected tables".into()))??;
        transaction.rollback().await?;
        Ok(rows)
    }

    /// Returns the error with which Postgres has rejected the protection, if it has.
    async fn protect(&self, table: &UnfencedTable) -> Result<Option<sqlx::Error>, DatabaseError> {
        // The lease may be renewed on the same connection.
        let lock_timeout = MAX_LOCK_TIMEOUT.min(self.ttl / 6);
        let transaction = protection::begin(self.pool, lock_timeout, self.leases).await?;
        let outcome = if table.is_optional {
            protection::make_optional(transaction, table.oid).await?
        } else {
            protection::protect_new_partitions(transaction, table.oid).await?
        };
        match outcome {
            TableOutcome::Rejected(error) => Ok(Some(error)),
            TableOutcome::Protected | TableOutcome::Kept | TableOutcome::Dropped => Ok(None),
        }
    }
}

impl UnfencedTable {
    fn may_be_repaired(&self) -> bool {
        // A table that has lost enforce mode is not repaired. A new partition is never required.
        self.is_owned && (self.is_optional || self.is_partitioned && !self.is_required)
    }

    /// Returns the command that protects the table.
    fn remedy(&self) -> String {
        // Without the flag, that `run` could be refused for the same table.
        let run = self
            .schema_fence
            .iter()
            .flat_map(|fence| ["fencegate", "run", fence, "--explicit-token", "--"]);
        let target = if self.is_view {
            "TABLE_UNDER_THE_VIEW"
        } else {
            &self.name
        };
        let words = run
            .chain(["fencegate", "protect", target])
            .chain(self.flags.iter().map(String::as_str));
        words.map(shell_word).collect::<Vec<_>>().join(" ")
    }
}

fn is_busy(error: &sqlx::Error) -> bool {
    matches!(
        SqlState::of(error),
        Some(SqlState::LockNotAvailable | SqlState::DeadlockDetected)
    )
}

fn describe(tables: &[UnfencedTable], failures: &HashMap<Oid, Option<sqlx::Error>>) -> String {
    let mut text = "these tables would accept the job's stale writes:\n".to_owned();
    for table in tables.iter().take(MAX_NAMED_TABLES) {
        let failure = match failures.get(&table.oid).and_then(Option::as_ref) {
            Some(error) if is_busy(error) => ", and other transactions are using it".into(),
            Some(sqlx::Error::Database(error)) => {
                format!(", and protecting it has failed: {}", error.message())
            }
            _ => String::new(),
        };
        let UnfencedTable {
            name, problem, owner, ..
        } = table;
        text += &format!(
            "  {name}: {problem}{failure}. As {owner}, run:\n    {}\n",
            table.remedy()
        );
    }
    if tables.len() > MAX_NAMED_TABLES {
        text += &format!("  and {} more\n", tables.len() - MAX_NAMED_TABLES);
    }
    text + "To leave a table unprotected, run `fencegate unprotect TABLE`."
}
