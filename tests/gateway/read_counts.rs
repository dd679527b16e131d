//! How much of each table Postgres has read, by its own statistics.

use serde::Deserialize;
use testkit::Session;

#[derive(Debug, Deserialize)]
pub struct ReadCount {
    pub table: String,
    /// In scans of the table and of its indexes.
    pub rows: u32,
    /// An index does not count the entries that it skips as rows.
    pub index_blocks: u32,
}

/// Terminates all other sessions, because a session reports its statistics at the latest when it ends.
async fn collect(session: &mut Session) {
    let terminate = "select pg_terminate_backend(pid, 60000) from pg_stat_activity
                      where backend_type = 'client backend' and pid <> pg_backend_pid()";
    session.must(terminate).await;
}

/// Forgets what other sessions have read so far.
pub async fn reset(session: &mut Session) {
    collect(session).await;
    session.must("select pg_stat_reset()").await;
}

/// Returns what other sessions have read from the tables of a schema.
pub async fn of_schema(session: &mut Session, schema: &str) -> Vec<ReadCount> {
    collect(session).await;
    let counts = format!(
        "select json_agg(c) from (
             select relname as table, coalesce(idx_blks_read + idx_blks_hit, 0) as index_blocks,
                    seq_tup_read + (select coalesce(sum(idx_tup_read), 0) from pg_stat_all_indexes i
                                     where i.relid = t.relid) as rows
               from pg_stat_all_tables t join pg_statio_all_tables using (relid, schemaname, relname)
              where schemaname = '{schema}') c"
    );
    serde_json::from_str(&session.text(&counts).await).unwrap()
}
