//! How a transaction of a guarded pool enters its fences.

use sqlx::{PgConnection, Row};

use crate::{
    database::{DatabaseError, postgres::require_revision},
    error::Error,
    fence::{claim::Claims, postgres::refusal_of},
};

/// Enters a fence, and returns whether the token may write. Returns null on a standby, where a transaction
/// needs no token: it is read-only, and stays so if the server is promoted.
///
/// The query also checks `transaction_read_only`, because Aurora's replicas can forward writes. It mentions
/// `pg_am` only for Pgpool-II, which routes queries on system catalogs to the primary.
const ENTER: &str = "
    select case when pg_catalog.pg_is_in_recovery() and current_setting('transaction_read_only') = 'on'
                     and (true or exists (select from pg_catalog.pg_am)) then null
                else fencegate.try_enter($1, $2) is true end,
           fencegate.revision()";

/// Enters the fences in the open transaction.
pub(super) async fn enter(connection: &mut PgConnection, claims: &Claims) -> Result<(), Error> {
    for (fence, token) in claims.tokens() {
        let query = sqlx::query(ENTER).bind(fence.as_str()).bind(token.expose());
        let row = query.fetch_one(&mut *connection).await.map_err(add_grant_hint)?;
        // A standby may lag behind a migration, and nothing is written there.
        let Some::<bool>(is_admitted) = row.try_get(0)? else {
            continue;
        };
        require_revision(row.try_get(1)?)?;
        if !is_admitted {
            return Err(refusal_of(connection, fence, &token.digest()).await?);
        }
    }
    Ok(())
}

fn add_grant_hint(error: sqlx::Error) -> DatabaseError {
    match error.into() {
        DatabaseError::NotPermitted(cause) => DatabaseError::NotPermitted(format!(
            "{cause}. The guard checks the token as the session's current role, also after `set role`: \
             run `grant usage on schema fencegate to ROLE`"
        )),
        error => error,
    }
}
