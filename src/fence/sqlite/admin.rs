//! What operators need of an SQLite file: lists of fences, stored rejections, and deletion of idle fences.

use std::time::Duration;

use async_trait::async_trait;

use super::{
    SqliteFences,
    fence_row::{read_fence, select_fences},
    history,
    listing::{self, read_rejection},
    timestamps::{boot_clock, milliseconds, milliseconds_since_1970, now},
};
use crate::{
    error::Error,
    fence::{
        Fence, FenceAdmin, Holding, Listing, NameFilter, ScheduledTime, TroubledFence,
        recent_times::{self, TimeOutcome},
        rejections::{Rejection, StoredRejection},
    },
    types::{name::FenceName, token::TokenDigest},
};

/// The maximum number of rows in the table `rejection`.
const MAX_REJECTIONS: i64 = 10_000;

/// The maximum number of fences that one transaction deletes. No other client can write during that
/// transaction.
const MAX_DELETED_FENCES: i64 = 1000;

#[async_trait]
impl FenceAdmin for SqliteFences {
    async fn fences(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error> {
        let rows = sqlx::query(select_fences!(
            "where name >= $1 and substr(name, 1, length($1)) = $1 and name > $2 and granted_at is not null
             order by name limit $3"
        ))
        .bind(prefix)
        .bind(after)
        .bind(limit)
        .fetch_all(self.file.pool())
        .await?;
        rows.iter()
            .map(|row| read_fence(row, self.file.server_run()))
            .collect()
    }

    async fn fences_in_use(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error> {
        let rows = sqlx::query(select_fences!(
            " where name in (select name from current_token indexed by current_token_held
                              where holder is not null and server_run = $4 and coalesce(expires_at > $5, true)
                             union all select fence from reservation where until > $6)
                and substr(name, 1, length($1)) = $1 and name > $2
              order by name limit $3"
        ))
        .bind(prefix)
        .bind(after)
        .bind(limit)
        .bind(self.file.server_run())
        .bind(boot_clock())
        .bind(now())
        .fetch_all(self.file.pool())
        .await?;
        rows.iter()
            .map(|row| read_fence(row, self.file.server_run()))
            .collect()
    }

    async fn search(
        &self,
        filter: &NameFilter,
        is_held: Option<bool>,
        after: &str,
        limit: u32,
    ) -> Result<Vec<Fence>, Error> {
        listing::search(&self.file, filter, is_held, after, limit).await
    }

    async fn longest_held(
        &self,
        filter: &NameFilter,
        awaited: &[String],
        limit: u32,
    ) -> Result<Listing<Fence>, Error> {
        listing::longest_held(&self.file, filter, awaited, limit).await
    }

    async fn history(
        &self,
        fence: &FenceName,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<Holding>, Error> {
        let mut connection = self.file.pool().acquire().await?;
        history::read(
            &mut connection,
            self.file.server_run(),
            fence,
            before.unwrap_or(i64::MAX),
            limit,
        )
        .await
    }

    async fn last_success(&self, fence: &FenceName) -> Result<Option<Duration>, Error> {
        history::last_success(&mut *self.file.pool().acquire().await?, fence).await
    }

    async fn recent_times(&self, fence: &FenceName) -> Result<Vec<(ScheduledTime, TimeOutcome)>, Error> {
        recent_times::read(self, fence).await
    }

    async fn troubled(&self, filter: &NameFilter, limit: u32) -> Result<Vec<TroubledFence>, Error> {
        listing::troubled(&self.file, filter, limit).await
    }

    async fn recent_rejections(
        &self,
        filter: &NameFilter,
        limit: u32,
    ) -> Result<Vec<StoredRejection>, Error> {
        listing::recent_rejections(&self.file, filter, limit).await
    }

    /// The numbers of a deleted fence are never reused: see `sql/fences/delete_idle_fences.sql`. This
    /// transaction holds the file's write lock, so no other one can write under an expired token meanwhile.
    async fn delete_idle(&self, idle: Duration) -> Result<u64, Error> {
        let mut transaction = self.file.begin().await?;
        let numbers: Vec<i64> = sqlx::query_scalar(
            "delete from current_token where name in (
                select name from current_token
                 where case when holder is null or server_run <> $1 then coalesce(granted_at, 0) < $2 else expires_at < $3 end
                   and name not in (select fence from reservation where until > $4)
                 limit $5)
             returning number",
        )
        .bind(self.file.server_run())
        .bind(now() - milliseconds(idle))
        .bind(boot_clock() - milliseconds(idle))
        .bind(now())
        .bind(MAX_DELETED_FENCES)
        .fetch_all(&mut *transaction)
        .await?;
        if let Some(highest) = numbers.iter().max() {
            sqlx::query(
                "delete from latest_run
                  where fence not in (select name from current_token) and fence not in (select fence from schedule)",
            )
            .execute(&mut *transaction)
            .await?;
            sqlx::query("update number_floor set number = max(number, $1) + 1")
                .bind(highest)
                .execute(&mut *transaction)
                .await?;
            transaction.commit().await?;
        }
        Ok(numbers.len() as u64)
    }

    async fn fence_of_token(&self, token: &TokenDigest) -> Result<Option<FenceName>, Error> {
        let name: Option<String> = sqlx::query_scalar("select name from current_token where holder = $1")
            .bind(&token.hash[..])
            .fetch_optional(self.file.pool())
            .await?;
        Ok(name.map(|name| name.parse()).transpose()?)
    }

    async fn store_rejections(&self, rejections: &[Rejection]) -> Result<(), Error> {
        let mut transaction = self.file.begin().await?;
        for rejection in rejections {
            sqlx::query(
                "insert into rejection (at, fence, reason, presented, current, late, source, client, count)
                 values ($1, $2, $3, $4, $5,
                         case when $3 <> 'other-fence' then $1 end - coalesce(
                            (select max(ended_at) from history where fence = $2 and number = $4 and $4 <= $5),
                            (select granted_at from current_token
                              where name = $2 and number = $5 and ($4 < $5 or $4 = $5 and holder is null))),
                         $6, $7, $8)",
            )
            .bind(milliseconds_since_1970(rejection.at))
            .bind(rejection.fence.as_str())
            .bind(rejection.reason)
            .bind(rejection.presented)
            .bind(rejection.current)
            .bind(rejection.source.as_str())
            .bind(&rejection.client)
            .bind(i64::try_from(rejection.count).unwrap_or(i64::MAX))
            .execute(&mut *transaction)
            .await?;
            if let Some(key) = rejection.target.as_ref().and_then(|target| target.key.as_ref()) {
                sqlx::query(
                    "insert or replace into rejection_key values (last_insert_rowid(), substr($1, 1, 200))",
                )
                .bind(key)
                .execute(&mut *transaction)
                .await?;
            }
        }
        sqlx::query("delete from rejection where id <= (select max(id) from rejection) - $1")
            .bind(MAX_REJECTIONS)
            .execute(&mut *transaction)
            .await?;
        Ok(transaction.commit().await?)
    }

    async fn rejections(
        &self,
        fence: Option<&FenceName>,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<StoredRejection>, Error> {
        let rows = sqlx::query(
            "select * from rejection left join rejection_key using (id)
              where ($1 is null or fence = $1) and id < $2 order by id desc limit $3",
        )
        .bind(fence.map(FenceName::as_str))
        .bind(before.unwrap_or(i64::MAX))
        .bind(limit)
        .fetch_all(self.file.pool())
        .await?;
        rows.iter().map(read_rejection).collect()
    }
}
