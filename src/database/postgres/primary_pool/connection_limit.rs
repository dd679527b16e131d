//! How many connections Postgres allows this login, and the library's warning if they are few.

use std::sync::atomic::Ordering;

use sqlx::{PgConnection, Row};

use super::PrimaryPool;
use crate::database::postgres::timeouts::{PING_TIMEOUT, within};

/// A pool of this size is enough for a program that holds one lock at a time, even far from its server.
pub(super) const SMALL_POOL: u32 = 4;

/// The lowest of the limits of the server, the role and the database. Only the first applies to a superuser.
/// Postgres 16 has added `reserved_connections`, and the role whose members may use them.
const LIMIT_QUERY: &str = "
    select case when r.rolsuper then total
                else least(total - current_setting('superuser_reserved_connections')::int
                                 - coalesce((select current_setting('reserved_connections', true)::int
                                               from pg_roles u
                                              where u.rolname = 'pg_use_reserved_connections'
                                                and not pg_has_role(r.oid, u.oid, 'usage')), 0),
                           nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1)) end
      from pg_roles r, pg_database d, cast(current_setting('max_connections') as int) total
     where r.rolname = session_user and d.datname = current_database()";

impl PrimaryPool {
    /// Queries how many connections Postgres allows the login of this pool. Returns `None` behind a pooler.
    pub(in crate::database::postgres) async fn read_connection_limit(
        &self,
        connection: &mut PgConnection,
    ) -> Result<Option<u32>, sqlx::Error> {
        if self.is_pooled() {
            return Ok(None);
        }
        let row = within(PING_TIMEOUT, sqlx::raw_sql(LIMIT_QUERY).fetch_one(connection)).await?;
        Ok(row.try_get::<i32, _>(0)?.try_into().ok())
    }

    /// Has the pool warn once if it grows on a server that allows few connections.
    pub(crate) fn warn_of_small_limit(&self) {
        self.is_limit_warning_due.store(true, Ordering::Relaxed);
    }

    /// Reads the limit once, when simultaneous acquisitions have grown the pool beyond [`SMALL_POOL`]. Warns
    /// if the pool may take more than half of that limit, which the application's own pool may need. Does
    /// nothing unless `warn_of_small_limit` has been called.
    ///
    /// The size alone proves no burst: the releases of dropped leases overlap, even with one lock at a time.
    pub(super) async fn check_small_limit(&self, connection: &mut PgConnection) -> Result<(), sqlx::Error> {
        let is_burst = self.pool.size() > SMALL_POOL && self.permits_in_use() > 1;
        if !is_burst || !self.is_limit_warning_due.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let size = self.pool.options().get_max_connections();
        // Boxed, because the future is large, and every statement's future would contain it.
        if let Some(limit) = Box::pin(self.read_connection_limit(connection)).await?
            && limit < 2 * size
        {
            tracing::warn!(
                "Postgres allows {limit} connections, and the locks may open and keep {size}, so your own \
                 pool can time out: open the locks with LocksOptions::new().max_connections({SMALL_POOL})"
            );
        }
        Ok(())
    }
}
