//! Unprotected tables beside tables in optional mode, such as those that a migration has added.

use fencegate::internal::{
    database::postgres::{PrimaryPool, begin_without_standby_check},
    text::shell_word,
};

use super::report::{Report, Severity::Note};

/// How many tables of a schema a finding names.
const MAX_NAMES: usize = 10;

const UNPROTECTED_TABLES_QUERY: &str = "
    select s.schema::text, array_agg(o.identity order by o.identity)
      from (select distinct c.relnamespace::regnamespace
              from fencegate.present_protections() p join pg_class c on c.oid = p.relation
             where p.mode = 'optional') s (schema),
           fencegate.tables_in_schema(s.schema) t (relation),
           fencegate.protection_of(t.relation) p,
           pg_identify_object('pg_class'::regclass, t.relation, 0) o
     where p.arguments is null group by 1 order by 1";

pub async fn check_unprotected_tables(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let schemas: Vec<(String, Vec<String>)> = sqlx::query_as(UNPROTECTED_TABLES_QUERY)
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?;
    for (schema, tables) in schemas {
        let mut names = tables[..tables.len().min(MAX_NAMES)].join(", ");
        if tables.len() > MAX_NAMES {
            names += &format!(" and {} more", tables.len() - MAX_NAMES);
        }
        report
            .add(
                Note,
                format!("the schema {schema} has tables in optional mode, and unprotected ones: {names}"),
            )
            .why("a job under `fencegate run` can write to these after it has lost its lease")
            .remedy(format!(
                "after each migration: fencegate protect --all-tables {} --mode optional",
                shell_word(&schema)
            ));
    }
    Ok(())
}
