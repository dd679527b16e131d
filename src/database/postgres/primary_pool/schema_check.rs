//! Keeps statements away from a schema that is older than this program.

use std::sync::atomic::Ordering;

use sqlx::{PgConnection, Row};

use super::PrimaryPool;
use crate::database::postgres::{revision::revision_column, timeouts::within_deadline};

impl PrimaryPool {
    /// Returns the same pool, whose checkouts fail with
    /// [`DatabaseError::NotMigrated`](crate::DatabaseError::NotMigrated) until the schema is as new as this
    /// program. The application's own pool is not checked.
    #[doc(hidden)]
    pub fn for_current_schema(&self) -> Self {
        Self {
            needs_current_schema: true,
            ..self.clone()
        }
    }

    /// Returns the same pool, without the check of [`Self::for_current_schema`].
    pub(crate) fn for_any_schema(&self) -> Self {
        Self {
            needs_current_schema: false,
            ..self.clone()
        }
    }

    /// Returns the schema's revision if a checkout has to check it. Once a session has seen the current
    /// schema, this sends nothing. Until then it queries each time, because a migration may have run since.
    ///
    /// Also returns `None` if the role may not use the schema. The caller's statement then reports that.
    pub(super) async fn revision_to_check(
        &self,
        connection: &mut PgConnection,
    ) -> Result<Option<i32>, sqlx::Error> {
        let Some(servers) = self.servers.as_ref().filter(|_| self.needs_current_schema) else {
            return Ok(None);
        };
        if servers.facts.has_current_schema.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let query = sqlx::raw_sql(concat!("select ", revision_column!())).fetch_one(connection);
        // Boxed, because every statement's future would contain this one.
        let revision = Box::pin(within_deadline(query)).await?.try_get("revision")?;
        servers.facts.record_revision(revision);
        Ok(revision)
    }
}
