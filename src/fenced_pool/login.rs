//! Opens the sessions of a fenced pool: logs in, proves that the session is direct, and enters the fences.
//!
//! Each new connection takes two logins. If the second one takes more than half a second, for example at a
//! connection limit, Postgres logs an idle-session timeout, which is harmless.

use std::time::Duration;

use sqlx::{ConnectOptions, Connection, Executor, PgConnection, PgPool, Row};

use super::shared_limit::SharedLimit;
use crate::{
    database::{DatabaseError, SqlState, postgres::direct_session},
    error::Error,
    fence::{
        claim::Claims,
        postgres::{enter_session, fenced_transaction::try_enter},
    },
    runtime::clock::Moment,
};

/// The startup setting that carries the proof of a direct session.
const PROOF_SETTING: &str = "fencegate.connection";

/// Overrides the session's defaults, because a read-only transaction could not register the session.
const BEGIN: &str = "begin isolation level read committed read write";

/// Makes commits synchronous, as entering does for a transaction.
const COMMIT_SYNCHRONOUSLY: &str = "
    select pg_catalog.set_config('synchronous_commit', 'on', false)
     where pg_catalog.current_setting('synchronous_commit') not in ('on', 'remote_apply')";

/// `remedy` is null if the owner of the schema may terminate this session.
const DESCRIBE_SESSION: &str = "
    select pg_catalog.current_setting('fencegate.token') as tokens,
           pg_catalog.current_setting('synchronous_commit') as synchronous_commit,
           case when me.rolsuper and not owner.rolsuper then 'connect as a role that is not a superuser'
                when not pg_catalog.pg_has_role(owner.oid, me.oid, 'usage')
                then 'have an administrator run: ' || fencegate.missing_grant() end as remedy
      from pg_catalog.pg_namespace n, pg_catalog.pg_roles owner, pg_catalog.pg_roles me
     where n.nspname = 'fencegate' and owner.oid = n.nspowner and me.rolname = session_user";

const UPTIME: &str = "select extract(epoch from now() - pg_catalog.pg_postmaster_start_time())::float8";

const BEHIND_POOLER: &str = "a fenced pool needs a direct connection, and there is a connection pooler in \
    between. fencegate cannot tell a pooler's mode, so that includes session mode: connect to Postgres \
    itself, or use `guard` in place of `pool`";

const ON_STANDBY: &str = "a fenced pool needs the primary, and this server is a standby: use `guard` in \
    place of `pool`, or read through your own pool";

const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct FencedLogin {
    /// The application's pool, whose settings the sessions have.
    pub(super) source: PgPool,
    pub(super) claims: Claims,
    /// Works around the connection limit that all pools share under `#[sqlx::test]`.
    pub(super) shared_limit: SharedLimit,
    /// The settings that entering a fence changes. They are sent at startup, so that they become the
    /// session's defaults, and `reset all` does not hide the tokens from protected tables.
    defaults: Vec<(&'static str, String)>,
}

impl FencedLogin {
    /// Opens a first session, to find out which settings the later ones need. Its startup message has no
    /// token, because a pooler would write that into its log.
    pub(super) async fn first(source: &PgPool, claims: Claims) -> Result<(Self, PgConnection), Error> {
        let mut login = Self {
            source: source.clone(),
            claims,
            shared_limit: SharedLimit::default(),
            defaults: Vec::new(),
        };
        let mut connection = login.open().await?;
        let session = connection.fetch_one(DESCRIBE_SESSION).await;
        let session = session.map_err(DatabaseError::from)?;
        login.defaults = vec![
            ("fencegate.token", session.try_get("tokens")?),
            ("synchronous_commit", session.try_get("synchronous_commit")?),
        ];
        if let Some::<&str>(remedy) = session.try_get("remedy")? {
            tracing::warn!(
                "fenced pool blocks takeovers by other roles and forced releases, because fencegate may not \
                 terminate its sessions: {remedy}"
            );
        }
        Ok((login, connection))
    }

    /// Returns a new connection whose session has entered the fences.
    pub(super) async fn open(&self) -> Result<PgConnection, Error> {
        let open = || async {
            let connection = self.connect_directly().await.map_err(DatabaseError::from)?;
            let mut connection = connection.ok_or_else(|| Error::Option(BEHIND_POOLER.into()))?;
            self.enter(&mut connection).await?;
            Ok(connection)
        };
        let opened = Box::pin(self.claims.admit(open)).await;
        opened.inspect_err(|error| self.claims.report(error))
    }

    /// Returns whether the server responds, and has not restarted since this time. Also returns `true` if the
    /// uptime cannot be read because the server is out of connections, or because of a permanent error.
    pub(super) async fn is_server_up_since(&self, time: Moment) -> bool {
        let elapsed = time.elapsed();
        let uptime = async {
            let mut connection = self.source.connect_options().connect().await?;
            let row = connection.fetch_one(UPTIME).await?;
            connection.close().await?;
            row.try_get::<f64, _>(0)
        };
        match tokio::time::timeout(SERVER_TIMEOUT, uptime).await {
            Ok(Ok(uptime)) => uptime >= elapsed.as_secs_f64(),
            Ok(Err(error)) => {
                direct_session::is_out_of_connections(&error)
                    || !DatabaseError::classify(&error).is_retryable()
            }
            Err(_) => false,
        }
    }

    /// Connects as the application's pool would. Returns `None` without proof of a direct session.
    async fn connect_directly(&self) -> sqlx::Result<Option<PgConnection>> {
        let proof = direct_session::random_value();
        let server = (*self.source.connect_options()).clone();
        let server = server
            .options([(PROOF_SETTING, &proof)])
            .options(self.defaults.clone());
        // sqlx does not expose a pool's `after_connect`, but a pool with the same options runs it.
        let copy = self.source.options().clone().min_connections(0);
        let copy = copy.connect_lazy_with(server);
        let acquired = tokio::select! {
            biased;
            acquired = copy.acquire() => acquired,
            taken = self.shared_limit.take_if_blocked(&copy, &self.source) => return taken,
        };
        let mut connection = match acquired {
            Err(error) if direct_session::is_startup_rejected(&error) => return Ok(None),
            connection => connection?.detach(),
        };
        let is_direct = direct_session::began_with(&mut connection, PROOF_SETTING, &proof).await?;
        Ok(is_direct.then_some(connection))
    }

    async fn enter(&self, connection: &mut PgConnection) -> Result<(), Error> {
        let set = connection.execute(COMMIT_SYNCHRONOUSLY).await;
        set.map_err(DatabaseError::from)?;
        let mut transaction = match connection.begin_with(BEGIN).await {
            Err(error) if SqlState::FeatureNotSupported.matches(&error) => {
                return Err(Error::Option(ON_STANDBY.into()));
            }
            begun => begun.map_err(DatabaseError::from)?,
        };
        // A refusal by `enter_session` would abort the transaction, which could then not query the reason.
        for (fence, token) in self.claims.tokens() {
            try_enter(&mut transaction, fence, token, false).await?;
        }
        enter_session::enter(&mut transaction, &self.claims, false).await?;
        Ok(transaction.commit().await.map_err(DatabaseError::from)?)
    }
}
