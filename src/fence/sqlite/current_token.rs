//! Reads and replaces a fence's row in the table `current_token`.

use std::time::Duration;

use sqlx::{Row, SqliteConnection};

use super::{
    SqliteFences,
    fence_row::reserved_for,
    history,
    timestamps::{boot_clock, milliseconds, now},
};
use crate::{
    database::sqlite::SqliteTransaction,
    error::Error,
    types::{
        name::FenceName,
        token::{Nonce, Secret, Token},
    },
};

/// A row of `current_token`.
pub(super) struct TokenRow {
    pub(super) number: i64,
    /// The hash of the current token. `None` if it was released, or belongs to another boot or copy of the
    /// file.
    pub(super) holder: Option<Vec<u8>>,
    /// Changes at each attempt to release the fence by force, and when a lost lock is regained.
    pub(super) generation: String,
    pub(super) ttl: Option<Duration>,
    pub(super) expires_at: Option<i64>,
    /// The service that granted the token: `sqlite` for this file. Empty after a forced release.
    pub(super) service: String,
    pub(super) reserved_for: Option<Duration>,
}

impl TokenRow {
    /// Returns whether the row has a token with an expiry time in the future.
    pub(super) fn is_unexpired(&self) -> bool {
        self.holder.is_some()
            && self
                .expires_at
                .is_some_and(|expires_at| expires_at > boot_clock())
    }
}

/// The next token of a row, and the other columns that change with it.
pub(super) struct NewToken<'a> {
    pub(super) number: i64,
    pub(super) hash: Option<[u8; 32]>,
    pub(super) generation: &'a str,
    /// The TTL of a lease that this file grants.
    pub(super) ttl: Option<Duration>,
    /// The TTL of a lock in another service.
    pub(super) lock_ttl: Option<Duration>,
    pub(super) once: Option<Duration>,
    pub(super) service: &'a str,
    pub(super) label: &'a str,
}

impl SqliteFences {
    pub(super) async fn read_token_row(
        &self,
        connection: &mut SqliteConnection,
        fence: &FenceName,
    ) -> Result<TokenRow, Error> {
        let row = sqlx::query("select *, (select until from reservation where fence = name) as reserved_until from current_token where name = $1")
            .bind(fence.as_str())
            .fetch_optional(&mut *connection)
            .await?;
        let Some(row) = row else {
            let number = number_floor(connection).await?;
            return Ok(TokenRow {
                number,
                holder: None,
                // Each deletion raises the floor, so a request with the state of a deleted fence fails.
                generation: number.to_string(),
                ttl: None,
                expires_at: None,
                service: String::new(),
                reserved_for: None,
            });
        };
        let is_present_run = row.try_get::<&str, _>("server_run")? == self.file.server_run();
        let ttl_ms: Option<i64> = row.try_get("ttl_ms")?;
        Ok(TokenRow {
            number: row.try_get("number")?,
            holder: row.try_get::<Option<_>, _>("holder")?.filter(|_| is_present_run),
            generation: row.try_get("generation")?,
            ttl: ttl_ms.map(|ms| Duration::from_millis(ms.unsigned_abs())),
            expires_at: row.try_get("expires_at")?,
            service: row.try_get::<Option<_>, _>("service")?.unwrap_or_default(),
            reserved_for: reserved_for(&row)?,
        })
    }

    /// Replaces the token of a fence. Every grant and every forced release goes through here, but a holder's
    /// own release does not.
    pub(super) async fn replace_token(
        &self,
        transaction: &mut SqliteTransaction,
        fence: &FenceName,
        next: NewToken<'_>,
    ) -> Result<(), Error> {
        match history::present(transaction, self.file.server_run(), fence).await? {
            Some(lease) if next.hash.is_none() => history::record_force_release(transaction, lease).await?,
            Some(lease) if lease.number != next.number => {
                history::record_takeover(transaction, lease).await?
            }
            _ => {}
        }
        sqlx::query(
            "insert into current_token
                (name, number, holder, server_run, generation, ttl_ms, expires_at, service, label, granted_at)
             values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)
             on conflict (name) do update set
                number = excluded.number, holder = excluded.holder, server_run = excluded.server_run, generation = excluded.generation,
                ttl_ms = excluded.ttl_ms, expires_at = excluded.expires_at, service = excluded.service, label = excluded.label,
                granted_at = coalesce(excluded.granted_at, granted_at)",
        )
        .bind(fence.as_str())
        .bind(next.number)
        .bind(next.hash.map(Vec::from))
        .bind(self.file.server_run())
        .bind(next.generation)
        .bind(next.ttl.map(milliseconds))
        .bind(next.ttl.or(next.lock_ttl).map(|ttl| boot_clock() + milliseconds(ttl)))
        .bind(next.service)
        .bind(next.label)
        .bind(next.hash.map(|_| now()))
        .execute(&mut **transaction)
        .await?;
        match next.once {
            None => end_reservation(transaction, fence).await,
            Some(once) => {
                sqlx::query("insert or replace into reservation (fence, until) values ($1, $2)")
                    .bind(fence.as_str())
                    .bind(now() + milliseconds(once))
                    .execute(&mut **transaction)
                    .await?;
                Ok(())
            }
        }
    }

    /// Reads the row of a fence. Returns [`Error::LeaseLost`] unless this token is the current one.
    pub(super) async fn read_row_of_holder(
        &self,
        connection: &mut SqliteConnection,
        fence: &FenceName,
        token: &Token,
    ) -> Result<TokenRow, Error> {
        let seen = self.read_token_row(connection, fence).await?;
        if seen.holder.as_deref() == Some(&token.digest().hash) {
            Ok(seen)
        } else {
            Err(Error::LeaseLost)
        }
    }

    pub(super) fn make_token(&self, number: i64, nonce: &Nonce) -> Token {
        Token {
            number,
            secret: Secret::new(nonce, self.file.server_run()),
        }
    }
}

/// Returns a number above those of all deleted fences.
async fn number_floor(connection: &mut SqliteConnection) -> Result<i64, Error> {
    let number = sqlx::query_scalar("select number from number_floor").fetch_one(connection);
    Ok(number.await?)
}

/// Sets the lease to expire after `ttl`. A token without an expiry time does not get one.
pub(super) async fn set_expiry(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    ttl: Duration,
) -> Result<(), Error> {
    sqlx::query("update current_token set expires_at = $1 where name = $2 and expires_at is not null")
        .bind(boot_clock() + milliseconds(ttl))
        .bind(fence.as_str())
        .execute(connection)
        .await?;
    Ok(())
}

pub(super) async fn end_reservation(
    connection: &mut SqliteConnection,
    fence: &FenceName,
) -> Result<(), Error> {
    let query = sqlx::query("delete from reservation where fence = $1").bind(fence.as_str());
    query.execute(connection).await?;
    Ok(())
}
