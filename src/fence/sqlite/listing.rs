//! Filtered lists of fences in an SQLite file.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;
use sqlx::{
    AssertSqlSafe, Row, Sqlite,
    query::Query,
    sqlite::{SqliteArguments, SqliteRow},
};

use super::{
    fence_row::{read_fence, select_fences},
    history::read_name,
    timestamps::{boot_clock, milliseconds, now, read_time},
};
use crate::{
    database::sqlite::SqliteFile,
    error::Error,
    fence::{Fence, Listing, NameFilter, TroubledFence, rejections::StoredRejection},
};

/// How long a fence counts as troubled.
const TROUBLE_PERIOD: Duration = Duration::from_secs(24 * 3600);

const FENCES: &str = select_fences!("");

const IS_HELD: &str = "(holder is not null and server_run = $5 and coalesce(expires_at > $6, true))";

/// Returns the condition of a [`NameFilter`], which searches these columns.
fn matches(columns: &[&str]) -> String {
    let contains = |column| format!("instr(lower({column}), lower($3)) > 0");
    let search = Vec::from_iter(columns.iter().map(contains)).join(" or ");
    format!(
        "(exists (select 1 from json_each($1) where substr(name, 1, length(value)) = value)
          or name in (select value from json_each($2)))
         and ({search})"
    )
}

/// Binds the filter to `$1`, `$2` and `$3`, the limit to `$4`, the file's run to `$5`, and its clock to `$6`.
fn filtered<'q>(
    query: String,
    file: &SqliteFile,
    filter: &NameFilter,
    limit: u32,
) -> Query<'q, Sqlite, SqliteArguments> {
    sqlx::query(AssertSqlSafe(query))
        .bind(json!(filter.prefixes).to_string())
        .bind(json!(filter.names).to_string())
        .bind(filter.search.clone())
        .bind(limit)
        .bind(file.server_run().to_owned())
        .bind(boot_clock())
}

pub(super) async fn search(
    file: &SqliteFile,
    filter: &NameFilter,
    is_held: Option<bool>,
    after: &str,
    limit: u32,
) -> Result<Vec<Fence>, Error> {
    let state = match is_held {
        Some(true) => format!("indexed by current_token_held where {IS_HELD}"),
        Some(false) => format!("where granted_at is not null and not {IS_HELD}"),
        None => "where granted_at is not null".into(),
    };
    let matches = matches(&["name"]);
    let query = format!("{FENCES} {state} and {matches} and name > $7 order by name limit $4");
    let query = filtered(query, file, filter, limit).bind(after);
    let rows = query.fetch_all(file.pool()).await?;
    rows.iter()
        .map(|row| read_fence(row, file.server_run()))
        .collect()
}

pub(super) async fn longest_held(
    file: &SqliteFile,
    filter: &NameFilter,
    awaited: &[String],
    limit: u32,
) -> Result<Listing<Fence>, Error> {
    let matches = matches(&["name", "label"]);
    let query = format!(
        "select *, sum({IS_HELD}) over () as total from ({FENCES})
          where name in (select name from current_token indexed by current_token_held where {IS_HELD}
                         union all select fence from reservation where until > $7)
            and {matches}
          order by {IS_HELD} desc, name in (select value from json_each($8)) desc, granted_at, name limit $4"
    );
    let query = filtered(query, file, filter, limit)
        .bind(now())
        .bind(json!(awaited).to_string());
    let rows = query.fetch_all(file.pool()).await?;
    let fences = rows.iter().map(|row| read_fence(row, file.server_run()));
    Ok(Listing {
        first: fences.collect::<Result<_, _>>()?,
        total: rows.first().map_or(Ok(0), |row| row.try_get("total"))?,
        by_state: BTreeMap::new(),
    })
}

pub(super) async fn troubled(
    file: &SqliteFile,
    filter: &NameFilter,
    limit: u32,
) -> Result<Vec<TroubledFence>, Error> {
    let matches = matches(&["name", "label"]);
    // Beside `max`, SQLite returns the other columns of the row that has it.
    let query = format!(
        "select name as fence, max(at) as newest, *
           from (select fence as name, ended_at as at, outcome as trouble, label, exit_code, taken_over_at,
                        forced_by, force_reason
                   from history left join history_force using (id)
                  where outcome <> 'released' and ended_at > $7
                 union all
                 select name, expires_at + $8, 'expired', label, null, null, null, null
                   from current_token indexed by current_token_held
                  where holder is not null and server_run = $5 and expires_at <= $6
                    and not exists (select 1 from scheduled_run r
                                     where r.fence = name and r.holder = current_token.holder))
          where at > $7 and {matches}
          group by name order by newest desc limit $4"
    );
    let rows = filtered(query, file, filter, limit)
        .bind(now() - milliseconds(TROUBLE_PERIOD))
        .bind(now() - boot_clock())
        .fetch_all(file.pool())
        .await?;
    let troubled = |row: &SqliteRow| {
        let taken_over_at: Option<i64> = row.try_get("taken_over_at")?;
        Ok(TroubledFence {
            fence: read_name(row)?,
            at: read_time(row.try_get("newest")?)?,
            trouble: row.try_get("trouble")?,
            label: row.try_get("label")?,
            exit_code: row.try_get("exit_code")?,
            taken_over_at: taken_over_at.map(read_time).transpose()?,
            forced_by: row.try_get("forced_by")?,
            force_reason: row.try_get("force_reason")?,
        })
    };
    rows.iter().map(troubled).collect()
}

pub(super) async fn recent_rejections(
    file: &SqliteFile,
    filter: &NameFilter,
    limit: u32,
) -> Result<Vec<StoredRejection>, Error> {
    let matches = matches(&["name", "client"]);
    let query = format!(
        "select * from rejection left join rejection_key using (id)
          where id in (select max(id) from (select id, fence as name, client from rejection where at > $7)
                        where {matches} group by name)
          order by at desc limit $4"
    );
    let query = filtered(query, file, filter, limit).bind(now() - milliseconds(TROUBLE_PERIOD));
    let rows = query.fetch_all(file.pool()).await?;
    rows.iter().map(read_rejection).collect()
}

pub(super) fn read_rejection(row: &SqliteRow) -> Result<StoredRejection, Error> {
    let late: Option<i64> = row.try_get("late")?;
    Ok(StoredRejection {
        id: row.try_get("id")?,
        at: read_time(row.try_get("at")?)?,
        fence: row.try_get("fence")?,
        reason: row.try_get("reason")?,
        presented: row.try_get("presented")?,
        current: row.try_get("current")?,
        late: late.map(|ms| Duration::from_millis(ms.max(0).unsigned_abs())),
        source: row.try_get("source")?,
        client: row.try_get("client")?,
        relation: None,
        key: row.try_get("key")?,
        count: row.try_get("count")?,
    })
}
