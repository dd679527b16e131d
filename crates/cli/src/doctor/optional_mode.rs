//! What can leave an unchanged job unfenced: an unprotected table, and a token that does not arrive.

use fencegate::{
    PrimaryPool,
    internal::{database::postgres::begin_without_standby_check, text::shell_word},
};

use super::report::{
    Report,
    Severity::{Note, Warning},
};
use crate::output::abbreviate;

const UNPROTECTED_TABLES_QUERY: &str = "
    select s.schema::text, array_agg(o.identity order by o.identity)
      from (select distinct c.relnamespace::regnamespace
              from fencegate.present_protections() p join pg_class c on c.oid = p.relation
             where p.mode = 'optional') s (schema),
           fencegate.tables_in_schema(s.schema) t (relation),
           fencegate.protection_of(t.relation) p,
           pg_identify_object('pg_class'::regclass, t.relation, 0) o
     where p.arguments is null and not fencegate.is_exempt(t.relation) group by 1 order by 1";

pub async fn check_unprotected_tables(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let has_protections: bool =
        sqlx::query_scalar("select has_protections from fencegate.watch_job(null, null)")
            .fetch_one(&mut *begin_without_standby_check(pool).await?)
            .await?;
    if !has_protections {
        report
            .add(Note, "no table is protected")
            .why(
                "only a write that checks its token is fenced, as through a client or a gateway. For an \
                 unchanged job, `fencegate run` is only a lock",
            )
            .remedy("fencegate protect: see docs/guide/unchanged-job.md");
        return Ok(());
    }
    let schemas: Vec<(String, Vec<String>)> = sqlx::query_as(UNPROTECTED_TABLES_QUERY)
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?;
    for (schema, tables) in schemas {
        let names = abbreviate(&tables);
        report
            .add(
                Note,
                format!("the schema {schema} has tables in optional mode, and unprotected ones: {names}"),
            )
            .why(
                "a stale holder can write to these. After --all-tables, `fencegate run` protects them before \
                 its command, or does not start it",
            )
            .remedy(format!(
                "fencegate protect --all-tables {} --mode optional",
                shell_word(&schema)
            ));
    }
    Ok(())
}

pub async fn check_token_arrivals(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let jobs: Vec<String> = sqlx::query_scalar("select name from fencegate.jobs_without_token() order by 1")
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?;
    if !jobs.is_empty() {
        report
            .add(
                Warning,
                format!(
                    "no write has ever carried the token of these jobs: {}",
                    abbreviate(&jobs)
                ),
            )
            .why(
                "if they write, then a driver, a pooler or sudo drops the token, and tables in optional mode \
                 accept their stale writes",
            )
            .remedy(
                "see docs/guide/unchanged-job.md. If a job passes FENCING_TOKEN itself, or needs no token, give \
                 `fencegate run` the flag --explicit-token",
            );
    }
    Ok(())
}
