//! `fencegate protect --all-tables`: optional mode for each table of a schema that has no other protection.
//!
//! The database remembers the schema, so that `run` can protect its later tables.
//!
//! Each table gets a transaction of its own. To lock all tables in one would deadlock with the application.

use anyhow::{Context, bail};
use fencegate::{PrimaryPool, internal::database::postgres};
use serde::Serialize;
use sqlx::{PgConnection, Row, postgres::PgRow, postgres::types::Oid};

use super::{connection::explain, exemptions};
use crate::{
    args::ProtectionArgs,
    output::{abbreviate, note},
    protection::{self, TableOutcome},
};

/// Finds a schema by its name. Like a table's name, it is first read as in SQL, and otherwise literally.
const SCHEMA_QUERY: &str = r#"
    select n.oid, n.nspname::text, quote_ident(n.nspname) from pg_namespace n
     where n.nspname in ($1, lower($1)) or '"' || replace(n.nspname, '"', '""') || '"' = $1
     order by n.nspname = lower($1) desc limit 1"#;

/// Lists the tables of a schema, without locking them. Children come first, so that the transaction of their
/// parent need not lock them.
const TABLES_QUERY: &str = "
    with listed as materialized (select t::oid as id from fencegate.tables_in_schema($1::oid) t),
         broken as materialized (
             select b.relation from fencegate.diagnose_protections(array(select id from listed)) b),
         -- This examines all schemas, so it runs only if it has something to say.
         lost as materialized (select * from fencegate.lost_protections() where exists (table broken))
    select c.oid, t.name, fencegate.is_exempt(c.oid) as is_exempt, p.is_optional, l.problem, l.remedy,
           exists (select from fencegate.partition_tree(c.oid) part
                    where not exists (select from fencegate.own_triggers(part.relid) offset 0))
               as has_new_partition
      from listed
      join pg_class c on c.oid = listed.id join pg_namespace n on n.oid = c.relnamespace
     cross join format('%I.%I', n.nspname, c.relname) t (name)
     cross join fencegate.protection_of(c.oid) p
      left join lost l on l.protected_table = t.name
     order by c.relkind = 'r' and c.relhassubclass, n.nspname, c.relname";

/// Lists the other schemas whose tables `run` would not protect.
const OTHER_SCHEMAS_QUERY: &str = "
    select quote_ident(n.nspname) from pg_namespace n
     where n.nspname not in ('fencegate', 'information_schema') and not n.nspname ^@ 'pg_'
       and n.nspname not in (select s.name from fencegate.optional_schema s)
       and exists (select from pg_class c
                    where c.relnamespace = n.oid and c.relkind in ('r', 'p') and not c.relispartition
                      and not exists (select from pg_depend d
                                       where (d.classid, d.objid, d.deptype) = (c.tableoid, c.oid, 'e')))
     order by 1";

struct ListedTable {
    oid: Oid,
    /// Qualified, and quoted for SQL.
    name: String,
    state: ProtectionState,
}

enum ProtectionState {
    /// It has no protection, or is in optional mode and lacks triggers, for example on a new partition.
    NeedsProtection,
    Optional,
    Exempt,
    OtherProtection,
    /// Optional mode would hide this loss.
    LostOtherProtection {
        problem: String,
        remedy: String,
    },
}

/// What has happened to each table.
#[derive(Default, Serialize)]
struct SchemaSummary {
    schema: String,
    protected: Vec<String>,
    already_optional: Vec<String>,
    other_protection: Vec<String>,
    /// By `--except` or `unprotect`.
    left_out: Vec<String>,
    failed: Vec<FailedTable>,
    other_schemas: Vec<String>,
}

#[derive(Serialize)]
struct FailedTable {
    table: String,
    error: String,
}

pub async fn protect(args: &ProtectionArgs, schema: &str, exceptions: &[String]) -> anyhow::Result<()> {
    let pool = args.connect()?;
    let query = sqlx::query_as::<_, (Oid, String, String)>(SCHEMA_QUERY).bind(schema);
    let found = query.fetch_optional(&mut *args.begin(&pool).await?).await;
    let Some((oid, name, quoted_name)) = found.map_err(explain)? else {
        bail!("there is no schema {schema} in this database");
    };
    // The exceptions come first, or a `run` that starts meanwhile would protect them.
    for exception in exceptions {
        exempt(args, &pool, &name, exception).await?;
    }
    let mut transaction = args.begin(&pool).await?;
    let remember = sqlx::query("select fencegate.remember_schema($1::name)").bind(&name);
    remember.execute(&mut *transaction).await.map_err(explain)?;
    let tables = list_tables(&mut transaction, oid).await?;
    let other_schemas = sqlx::query_scalar(OTHER_SCHEMAS_QUERY)
        .fetch_all(&mut *transaction)
        .await
        .map_err(explain)?;
    let warning = sqlx::query_scalar::<_, Option<String>>("select fencegate.takeover_warning()");
    if let Some(warning) = warning.fetch_one(&mut *transaction).await.map_err(explain)? {
        note(&warning);
    }
    postgres::commit(transaction).await?;

    let mut summary = SchemaSummary {
        schema: quoted_name,
        other_schemas,
        ..SchemaSummary::default()
    };
    let finished = protect_each(args, &pool, tables, &mut summary).await;
    for FailedTable { table, error } in &summary.failed {
        note(&format!("cannot protect {table}: {error}"));
    }
    args.output.print(&summary, || summary.format())?;
    finished.context("the remaining tables were not tried")?;
    if !summary.failed.is_empty() {
        bail!("not all tables are protected: fix the causes, and run the command again");
    }
    Ok(())
}

/// Stores a table of `--except`.
async fn exempt(args: &ProtectionArgs, pool: &PrimaryPool, schema: &str, table: &str) -> anyhow::Result<()> {
    let mut transaction = args.begin(pool).await?;
    let spellings = exemptions::resolve(&mut transaction, table, Some(schema)).await?;
    for name in &spellings {
        exemptions::exempt(&mut transaction, name).await?;
    }
    match spellings.last() {
        None => bail!("--except {table} names no table in a schema of this database"),
        Some(name) if name.oid.is_none() => {
            note(&format!(
                "there is no table {} yet. If it is created, it stays unprotected",
                name.qualified
            ));
        }
        Some(_) => {}
    }
    Ok(postgres::commit(transaction).await?)
}

async fn list_tables(connection: &mut PgConnection, schema: Oid) -> anyhow::Result<Vec<ListedTable>> {
    let rows = sqlx::query(TABLES_QUERY)
        .bind(schema)
        .fetch_all(connection)
        .await
        .map_err(explain)?;
    Ok(rows.iter().map(read_table).collect::<Result<_, _>>()?)
}

fn read_table(row: &PgRow) -> sqlx::Result<ListedTable> {
    let state = match (row.try_get("is_optional")?, row.try_get("problem")?) {
        (Some(false), None) => ProtectionState::OtherProtection,
        (Some(false), Some(problem)) => ProtectionState::LostOtherProtection {
            problem,
            remedy: row.try_get("remedy")?,
        },
        (Some(true), None) if !row.try_get::<bool, _>("has_new_partition")? => ProtectionState::Optional,
        (None, _) if row.try_get("is_exempt")? => ProtectionState::Exempt,
        _ => ProtectionState::NeedsProtection,
    };
    Ok(ListedTable {
        oid: row.try_get("oid")?,
        name: row.try_get("name")?,
        state,
    })
}

/// Goes on if Postgres rejects a table, and fails only if the database does not answer.
async fn protect_each(
    args: &ProtectionArgs,
    pool: &PrimaryPool,
    tables: Vec<ListedTable>,
    summary: &mut SchemaSummary,
) -> anyhow::Result<()> {
    for table in tables {
        match &table.state {
            ProtectionState::Optional => summary.already_optional.push(table.name),
            ProtectionState::Exempt => summary.left_out.push(table.name),
            ProtectionState::OtherProtection => summary.other_protection.push(table.name),
            ProtectionState::LostOtherProtection { problem, remedy } => summary.failed.push(FailedTable {
                error: format!("it has lost another protection: {problem}. As its owner, run: {remedy}"),
                table: table.name,
            }),
            ProtectionState::NeedsProtection => {
                let outcome = protection::make_optional(args.begin(pool).await?, table.oid).await;
                match outcome.with_context(|| format!("protecting {}", table.name))? {
                    TableOutcome::Protected => summary.protected.push(table.name),
                    TableOutcome::Kept => summary.other_protection.push(table.name),
                    TableOutcome::Dropped => {}
                    TableOutcome::Rejected(error) => summary.failed.push(FailedTable {
                        table: table.name,
                        error: explain(error).to_string(),
                    }),
                }
            }
        }
    }
    Ok(())
}

impl SchemaSummary {
    fn format(&self) -> String {
        let mut text = String::new();
        for table in &self.protected {
            text += &format!("{table} is now in optional mode\n");
        }
        for table in &self.other_protection {
            text += &format!("{table} keeps its other protection\n");
        }
        for table in &self.left_out {
            text += &format!(
                "{table} is left out on purpose. To protect it, give its name to `fencegate protect`\n"
            );
        }
        if !self.other_schemas.is_empty() {
            let names = abbreviate(&self.other_schemas);
            text +=
                &format!("these schemas have tables, too, and each needs its own --all-tables: {names}\n");
        }
        text + &format!(
            "tables in {}: {} newly protected, {} protected already, {} failed",
            self.schema,
            self.protected.len(),
            self.already_optional.len() + self.other_protection.len(),
            self.failed.len()
        )
    }
}
