//! The checks that an unchanged job is fenced.
//!
//! A table in optional mode accepts a write without a token, so it cannot tell if the token has been dropped
//! on the way. `run` therefore refuses to start where it can see a cause in advance: a connection pooler, or
//! a table without protection. After the command, it reports a token that has never arrived.
//!
//! The job probably connects with `DATABASE_URL`, so the checks use that URL, even if the locks are
//! elsewhere.

use std::time::Duration;

use anyhow::{Context, bail};
use fencegate::{
    DatabaseError, FenceName, PrimaryPool, Token,
    internal::{
        database::postgres::{self, PoolSize},
        lease::OuterLeases,
        net::url_scheme,
    },
};
use sqlx::FromRow;

use super::{token_variables::OptionalTables, unfenced_tables::TableRepair};
use crate::{
    backend::Backend, error_messages::describe, exit_status::database_error, output::note,
    settings::read_text_variable,
};

/// How long the second login may take, if the server of `DATABASE_URL` was too slow for the first.
const SLOW_LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `run` tries again to protect a table that other transactions use, before it refuses to start.
const BUSY_TABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the copy of a table's refusal may delay the end of `run`.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);

/// It reads only catalogs, because the job's role needs no grant, and its database may lack fencegate. The
/// trigger's arguments are those of `sql/protections/trigger_arguments.sql`.
const LOGIN_QUERY: &str = r"
    select current_user::text as role, has_schema_privilege(to_regnamespace('fencegate'), 'usage') as may_use,
           current_setting('transaction_read_only')::bool as is_read_only,
           exists (select from pg_trigger t
                    where t.tgname ^@ 'fencegate_' and t.tgargs = 'any\000\000optional\000')
               as has_optional_tables";

const EXPLICIT_TOKEN_ADVICE: &str = "If the command passes FENCING_TOKEN itself, or needs no token, add \
    --explicit-token. That leaves an unchanged job unfenced: see docs/guide/unchanged-job.md";

#[derive(Clone)]
pub struct JobDatabase {
    fence: FenceName,
    /// `None` before the lease is acquired. The checks then change nothing, and print no notes.
    token: Option<Token>,
    leases: OuterLeases,
    ttl: Duration,
    is_behind_gateway: bool,
    store_pool: Option<PrimaryPool>,
    /// A pool whose role may call fencegate's functions.
    pool: Option<PrimaryPool>,
    /// The job's role, if it may differ from that of the pool.
    role: Option<String>,
    tables: OptionalTables,
    is_unprotected: bool,
    can_see_sessions: bool,
}

/// What a connection with the job's own URL has shown.
struct JobLogin {
    pool: PrimaryPool,
    role: String,
    /// Whether the role may use fencegate's schema, or `None` if there is no such schema.
    may_use: Option<bool>,
    /// The checks write, so they cannot run in such a session.
    is_read_only: bool,
    has_optional_tables: bool,
}

/// The result of `fencegate.watch_job`.
struct WatchedJob {
    has_protections: bool,
    tables: OptionalTables,
}

impl JobDatabase {
    pub fn new(backend: &Backend, fence: &FenceName, leases: &OuterLeases, ttl: Duration) -> Self {
        let store_pool = match backend {
            Backend::Gateway(_) => None,
            Backend::Servers { locks, .. } => locks.fences().postgres_pool().cloned(),
        };
        Self {
            fence: fence.clone(),
            token: leases.token(fence).cloned(),
            leases: leases.clone(),
            ttl,
            is_behind_gateway: matches!(backend, Backend::Gateway(_)),
            pool: store_pool.clone(),
            store_pool,
            role: None,
            tables: OptionalTables::Absent,
            is_unprotected: false,
            can_see_sessions: false,
        }
    }

    /// Returns whether the checks have found that the database protects no table and no schema.
    pub fn is_unprotected(&self) -> bool {
        self.is_unprotected
    }

    /// Returns whether the checks have found that [`Self::has_sessions`] can rely on the names of sessions.
    pub fn can_see_sessions(&self) -> bool {
        self.can_see_sessions
    }

    /// Protects the tables that should be in optional mode. Fails if the job would not be fenced.
    pub async fn check_before_command(&mut self, store_url: Option<&str>) -> anyhow::Result<OptionalTables> {
        let job_url = read_text_variable("DATABASE_URL")
            .filter(|url| url_scheme::strip_postgres(url).is_some() || url_scheme::is_keyword_string(url))
            .filter(|url| self.is_behind_gateway || Some(url.as_str()) != store_url);
        match job_url {
            None if self.pool.is_none() && self.is_behind_gateway => self.tables = OptionalTables::Unknown,
            None => self.check(self.pool.clone().as_ref()).await?,
            Some(url) => match self.log_in(&url).await? {
                Some(login) => {
                    let checked = self.check_as(&login).await;
                    disconnect(&login.pool).await;
                    checked?;
                }
                None if self.is_behind_gateway => self.tables = OptionalTables::Unknown,
                // The token is valid only in the store's database, so that has the tables that matter.
                None => self.check(None).await?,
            },
        }
        Ok(self.tables)
    }

    /// Logs in with the job's URL. Returns `None` if this process cannot use that URL, which the job may be
    /// able to, for example from a container. A slow server is an outage, for which `run` waits: a pooler
    /// without a free session looks just like that.
    async fn log_in(&self, url: &str) -> anyhow::Result<Option<JobLogin>> {
        let mut size = PoolSize::of(1);
        let error = match JobLogin::open(url, &size).await {
            Ok(login) => return Ok(Some(login)),
            Err(error) => error,
        };
        let may_have_optional_tables = match &self.store_pool {
            Some(pool) => self.watch(pool, None).await?.tables != OptionalTables::Absent,
            None => self.is_behind_gateway,
        };
        if !may_have_optional_tables {
            return Ok(None);
        }
        if matches!(database_error(&error), Some(DatabaseError::Unavailable(_)))
            && postgres::connect(url, &size)?.is_worth_waiting_for().await
        {
            size.acquire_timeout = SLOW_LOGIN_TIMEOUT;
            let login = JobLogin::open(url, &size).await;
            return login
                .map(Some)
                .context("checking DATABASE_URL for a connection pooler");
        }
        let unchecked = if self.is_behind_gateway {
            "the job's tables are protected"
        } else {
            "the job connects without a pooler, which would drop its token"
        };
        let cause = describe(&error);
        self.note(&format!("cannot check that {unchecked}: DATABASE_URL: {cause}"));
        Ok(None)
    }

    async fn check_as(&mut self, login: &JobLogin) -> anyhow::Result<()> {
        match login.may_use {
            None => return self.check(None).await,
            Some(true) if !login.is_read_only => self.pool = Some(login.pool.clone()),
            Some(_) if self.pool.is_some() => self.role = Some(login.role.clone()),
            Some(_) if login.has_optional_tables => {
                reject_pooler(&login.pool)?;
                self.tables = OptionalTables::Present { awaits_token: false };
                if !login.is_read_only {
                    self.note(&format!(
                        "cannot check that the job's tables are protected, or that its token arrives: the \
                         role {} may not use fencegate. Grant it usage on the schema fencegate",
                        login.role
                    ));
                }
            }
            Some(_) => {}
        }
        self.check(Some(&login.pool)).await
    }

    /// `job_pool` has the URL with which the job connects, if that is known.
    async fn check(&mut self, job_pool: Option<&PrimaryPool>) -> anyhow::Result<()> {
        let Some(pool) = &self.pool else {
            return Ok(());
        };
        let watched = self.watch(pool, None).await?;
        self.tables = watched.tables;
        // No table of Postgres would accept a token from SQLite.
        self.is_unprotected =
            !watched.has_protections && (self.store_pool.is_some() || self.is_behind_gateway);
        // A pooler's idle session keeps the name of its last client.
        self.can_see_sessions = !job_pool.is_some_and(PrimaryPool::is_pooled);
        if let Some(job_pool) = job_pool.filter(|_| watched.tables != OptionalTables::Absent) {
            reject_pooler(job_pool)?;
        }
        let problem = match self.token {
            _ if !watched.has_protections => None,
            Some(_) => self.repair(pool).run(BUSY_TABLE_TIMEOUT).await?,
            None => self.repair(pool).find_unrepairable().await?,
        };
        if let Some(problem) = problem {
            bail!("the command was not started, because {problem}\n{EXPLICIT_TOKEN_ADVICE}");
        }
        if watched.tables != OptionalTables::Absent {
            self.tables = self.watch(pool, self.token.as_ref()).await?.tables;
        }
        Ok(())
    }

    /// Protects the tables that the command has created, and reports a token that has never arrived. Nothing
    /// here fails the run, because its work has committed.
    pub async fn check_after_success(&self) {
        let (Some(pool), OptionalTables::Present { awaits_token }) = (&self.pool, self.tables) else {
            return;
        };
        let checks = async {
            if let Some(problem) = self.repair(pool).run(Duration::ZERO).await? {
                note(&format!("the command has succeeded, but {problem}"));
            }
            if awaits_token && self.watch(pool, self.token.as_ref()).await?.tables == self.tables {
                note(&format!(
                    "no write to a protected table has ever carried the token of {}, so tables in optional \
                     mode may accept this job's stale writes. If it has written to one, its driver, a pooler \
                     or sudo has dropped the token: see docs/guide/unchanged-job.md. If it passes FENCING_TOKEN \
                     itself, or needs no token, add --explicit-token",
                    self.fence
                ));
            }
            anyhow::Ok(())
        };
        if let Err(error) = checks.await {
            let cause = describe(&error);
            note(&format!(
                "the command has succeeded, but its new tables may be unprotected: {cause}"
            ));
        }
    }

    /// Keeps the latest refusals of protected tables for operators, and adds the fence to those that fall
    /// into a lost lease. The job has ended, so a failure is not worth a message.
    pub async fn copy_table_refusal(&self) {
        let Some(pool) = self.store_pool.as_ref().or(self.pool.as_ref()) else {
            return;
        };
        if self.is_unprotected {
            return;
        }
        let query = || {
            sqlx::query("select fencegate.copy_table_refusal($1, $2)")
                .bind(self.fence.as_str())
                .bind(self.token.as_ref().map(Token::number))
        };
        let copy = async {
            if postgres::run_alone(pool, query).await.is_ok() && self.store_pool.is_none() {
                disconnect(pool).await;
            }
        };
        let _ = tokio::time::timeout(COPY_TIMEOUT, copy).await;
    }

    /// Returns whether a session with the job's token is known to be open.
    pub async fn has_sessions(&self) -> bool {
        let Some(pool) = self.store_pool.as_ref().or(self.pool.as_ref()) else {
            return false;
        };
        let query = || {
            sqlx::query("select where fencegate.has_sessions($1)")
                .bind(self.token.as_ref().map(Token::expose))
        };
        let Ok(rows) = postgres::rows(pool, query).await else {
            return false;
        };
        if self.store_pool.is_none() {
            disconnect(pool).await;
        }
        !rows.is_empty()
    }

    /// With the token, the fence is listed until a write has carried it. So pass it only for a command that
    /// starts.
    async fn watch(&self, pool: &PrimaryPool, token: Option<&Token>) -> anyhow::Result<WatchedJob> {
        let query = || {
            sqlx::query(
                "select has_protections, has_optional_tables, has_arrived from fencegate.watch_job($1, $2)",
            )
            .bind(self.fence.as_str())
            .bind(token.map(Token::expose))
        };
        let row = postgres::run_alone(pool, query).await?;
        let (has_protections, has_optional_tables, has_arrived): (bool, bool, Option<bool>) =
            FromRow::from_row(&row)?;
        let tables = if has_optional_tables {
            OptionalTables::Present {
                awaits_token: has_arrived == Some(false),
            }
        } else {
            OptionalTables::Absent
        };
        Ok(WatchedJob {
            has_protections,
            tables,
        })
    }

    fn note(&self, text: &str) {
        if self.token.is_some() {
            note(text);
        }
    }

    fn repair<'a>(&'a self, pool: &'a PrimaryPool) -> TableRepair<'a> {
        TableRepair {
            pool,
            fence: &self.fence,
            leases: &self.leases,
            role: self.role.as_deref(),
            ttl: self.ttl,
        }
    }
}

impl JobLogin {
    async fn open(url: &str, size: &PoolSize) -> anyhow::Result<Self> {
        let pool = postgres::connect(url, size)?;
        let rows = postgres::rows(&pool, || sqlx::query(LOGIN_QUERY)).await?;
        let row = rows.first().context("no row")?;
        let (role, may_use, is_read_only, has_optional_tables) = FromRow::from_row(row)?;
        Ok(Self {
            role,
            may_use,
            is_read_only,
            has_optional_tables,
            pool,
        })
    }
}

/// Closes the connection of a [`JobLogin`], because the job's role may have only one.
async fn disconnect(pool: &PrimaryPool) {
    if let Ok(connection) = postgres::acquire(pool).await {
        let _ = connection.close().await;
    }
}

/// The pool must have connected already.
fn reject_pooler(pool: &PrimaryPool) -> anyhow::Result<()> {
    if pool.is_pooled() {
        bail!(
            "the command was not started, because the database's URL leads to a connection pooler. The token \
             would not get past it, so tables in optional mode would accept stale writes. Set DATABASE_URL \
             to a direct connection to Postgres.\n{EXPLICIT_TOKEN_ADVICE}"
        );
    }
    Ok(())
}
