//! Checks of Citus. fencegate's tables stay on the coordinator, and the application's may be distributed.

use fencegate::{PrimaryPool, internal::database::postgres::begin_without_standby_check};
use fencegate_gateway::store::postgres::citus::WORKERS_LACK_FUNCTIONS;

use super::report::{
    Report,
    Severity::{Down, Note},
};

/// The tables that Citus manages, and whether each is one of fencegate's. Local tables, which have neither a
/// distribution column nor a copy on each worker, are left out unless they are fencegate's.
const TABLES_QUERY: &str = "
    select format('%I.%I', n.nspname, c.relname), n.nspname = 'fencegate'
      from pg_dist_partition p
      join pg_class c on c.oid = p.logicalrelid join pg_namespace n on n.oid = c.relnamespace
     where p.colocationid <> 0 or n.nspname = 'fencegate'
     order by 1";

/// Reports nothing for a database without Citus.
pub async fn check(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let mut transaction = begin_without_standby_check(pool).await?;
    let version = sqlx::query_scalar("select extversion from pg_extension where extname = 'citus'");
    let Some::<String>(version) = version.fetch_optional(&mut *transaction).await? else {
        return Ok(());
    };
    report.ok(format!("the coordinator of Citus {version}"));
    if sqlx::query_scalar(WORKERS_LACK_FUNCTIONS)
        .fetch_one(&mut *transaction)
        .await?
    {
        report
            .add(Down, "the workers of Citus lack fencegate's functions")
            .why("Citus was added after fencegate, so the gateway cannot serve distributed tables")
            .remedy("run `fencegate migrate` again");
    }
    let tables: Vec<(String, bool)> = sqlx::query_as(TABLES_QUERY).fetch_all(&mut *transaction).await?;
    let (own, others): (Vec<_>, Vec<_>) = tables.into_iter().partition(|(_, is_own)| *is_own);
    for (table, _) in own {
        report
            .add(Down, format!("Citus manages {table}"))
            .why("fencegate's functions need their tables on the coordinator, so writes to this one fail")
            .remedy(format!("select undistribute_table('{table}')"));
    }
    if !others.is_empty() {
        report
            .add(
                Note,
                format!(
                    "tables on the workers cannot be protected: {} of them",
                    others.len()
                ),
            )
            .why("Citus allows no triggers there, so a write without a token is not refused")
            .remedy("write through the coordinator, with fencegate.enter, a guarded client or the gateway");
    }
    Ok(())
}
