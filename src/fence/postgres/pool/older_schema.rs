//! The fenced pool on a schema from before 0.1.5, which does not register sessions. Only advisory locks fence
//! a session there, so each checkout has to check that it still has them.

use sqlx::{Executor, PgConnection, Row, postgres::PgPoolOptions};

use crate::database::DatabaseError;

/// Takes a lock that `discard all` and `pg_advisory_unlock_all()` release together with those of the tokens.
const MARK: &str = "select pg_catalog.pg_advisory_lock_shared(1717923427, pg_catalog.pg_backend_pid())";

/// Reading `pg_locks` would be far slower.
const IS_MARKED: &str = "
    select case when pg_catalog.pg_advisory_unlock_shared(1717923427, pg_catalog.pg_backend_pid())
                then pg_catalog.pg_try_advisory_lock_shared(1717923427, pg_catalog.pg_backend_pid())
                else false end";

pub(super) async fn mark(connection: &mut PgConnection) -> Result<(), DatabaseError> {
    connection.execute(MARK).await?;
    Ok(())
}

pub(super) fn check_each_checkout(options: PgPoolOptions) -> PgPoolOptions {
    tracing::warn!(
        "fenced pool on an outdated schema: it skips your before_acquire, and `discard all` leaves a \
         connection unfenced until its next checkout. Run `fencegate migrate`"
    );
    options
        .test_before_acquire(false)
        .before_acquire(|connection, _| Box::pin(async { connection.fetch_one(IS_MARKED).await?.try_get(0) }))
}
