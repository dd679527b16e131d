//! `fencegate protect --all-tables`: optional mode for each table of a schema that has no other protection.
//!
//! Each table gets a transaction of its own. To lock all tables in one would deadlock with the application.

use anyhow::{Context, bail};
use fencegate::internal::database::postgres::PrimaryPool;
use serde::Serialize;
use sqlx::{AssertSqlSafe, Postgres, Row, Transaction, postgres::PgRow, postgres::types::Oid};

use super::{SharedArgs, explain, require_optional_mode};
use crate::output::note;

/// Finds a schema by its name. Like a table's name, it is first read as in SQL, and otherwise literally.
const SCHEMA_QUERY: &str = r#"
    select n.oid, quote_ident(n.nspname) from pg_namespace n
     where n.nspname in ($1, lower($1)) or '"' || replace(n.nspname, '"', '""') || '"' = $1
     order by n.nspname = lower($1) desc limit 1"#;

/// Lists the tables of a schema, without locking them. Children come first, so that the transaction of their
/// parent need not lock them.
const TABLES_QUERY: &str = "
    select c.oid, t.name, pg_has_role(c.relowner, 'usage') as is_owned, p.is_optional, l.problem, l.remedy,
           exists (select from fencegate.partition_tree(c.oid) part
                    where not exists (select from fencegate.own_triggers(part.relid))) as has_new_partition
      from fencegate.tables_in_schema($1::oid) listed
      join pg_class c on c.oid = listed join pg_namespace n on n.oid = c.relnamespace
     cross join format('%I.%I', n.nspname, c.relname) t (name)
     cross join fencegate.protection_of(c.oid) p
      left join fencegate.lost_protections() l on l.protected_table = t.name
     order by c.relkind = 'r' and c.relhassubclass, n.nspname, c.relname";

/// Returns no row if the table has another protection. A table in optional mode keeps its operations.
const PROTECT: &str = "
    select fencegate.protect(
               $1::oid, mode => 'optional',
               operations => coalesce(array_to_string(p.operations, ','), 'insert,update,delete'))
      from fencegate.protection_of($1::oid) p where p.is_optional is not false";

struct ListedTable {
    oid: Oid,
    /// Qualified, and quoted for SQL.
    name: String,
    is_owned: bool,
    state: ProtectionState,
}

enum ProtectionState {
    /// It has no protection, or is in optional mode and lacks triggers, for example on a new partition.
    NeedsProtection,
    Optional,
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
    failed: Vec<FailedTable>,
}

#[derive(Serialize)]
struct FailedTable {
    table: String,
    error: String,
}

pub(super) async fn protect(args: &SharedArgs, schema: &str) -> anyhow::Result<()> {
    let pool = args.connect()?;
    let (schema, tables) = list_tables(args.begin(&pool).await?, schema).await?;
    let mut summary = SchemaSummary {
        schema,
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

/// Returns the schema's name in SQL, and its tables.
async fn list_tables(
    mut transaction: Transaction<'_, Postgres>,
    schema: &str,
) -> anyhow::Result<(String, Vec<ListedTable>)> {
    require_optional_mode(&mut transaction).await?;
    let query = sqlx::query_as::<_, (Oid, String)>(SCHEMA_QUERY).bind(schema);
    let Some((oid, name)) = query.fetch_optional(&mut *transaction).await.map_err(explain)? else {
        bail!("there is no schema {schema} in this database");
    };
    let query = sqlx::query(TABLES_QUERY).bind(oid);
    let rows = query.fetch_all(&mut *transaction).await.map_err(explain)?;
    transaction.rollback().await.map_err(explain)?;
    Ok((name, rows.iter().map(read_table).collect::<Result<_, _>>()?))
}

fn read_table(row: &PgRow) -> sqlx::Result<ListedTable> {
    let state = match (row.try_get("is_optional")?, row.try_get("problem")?) {
        (Some(false), None) => ProtectionState::OtherProtection,
        (Some(false), Some(problem)) => ProtectionState::LostOtherProtection {
            problem,
            remedy: row.try_get("remedy")?,
        },
        (Some(true), None) if !row.try_get::<bool, _>("has_new_partition")? => ProtectionState::Optional,
        _ => ProtectionState::NeedsProtection,
    };
    Ok(ListedTable {
        oid: row.try_get("oid")?,
        name: row.try_get("name")?,
        is_owned: row.try_get("is_owned")?,
        state,
    })
}

/// Goes on if Postgres rejects a table, and fails only if the database does not answer.
async fn protect_each(
    args: &SharedArgs,
    pool: &PrimaryPool,
    tables: Vec<ListedTable>,
    summary: &mut SchemaSummary,
) -> anyhow::Result<()> {
    for table in tables {
        match &table.state {
            ProtectionState::Optional => summary.already_optional.push(table.name),
            ProtectionState::OtherProtection => summary.other_protection.push(table.name),
            ProtectionState::LostOtherProtection { problem, remedy } => summary.failed.push(FailedTable {
                error: format!("it has lost another protection: {problem}. As its owner, run: {remedy}"),
                table: table.name,
            }),
            ProtectionState::NeedsProtection => match protect_table(args.begin(pool).await?, &table).await {
                Ok(true) => summary.protected.push(table.name),
                Ok(false) => summary.other_protection.push(table.name),
                Err(error @ sqlx::Error::Database(_)) => summary.failed.push(FailedTable {
                    table: table.name,
                    error: explain(error).to_string(),
                }),
                Err(error) => return Err(explain(error)),
            },
        }
    }
    Ok(())
}

/// Returns `false` if the table has got another protection since it was listed.
async fn protect_table(
    mut transaction: Transaction<'_, Postgres>,
    table: &ListedTable,
) -> sqlx::Result<bool> {
    // Lock first, so that the next statement sees a protection that an open transaction is adding. For
    // another role's table, that statement has the better error.
    if table.is_owned {
        let lock = format!("lock table only {} in share row exclusive mode", table.name);
        sqlx::raw_sql(AssertSqlSafe(lock))
            .execute(&mut *transaction)
            .await?;
    }
    let query = sqlx::query(PROTECT).bind(table.oid);
    let is_protected = query.fetch_optional(&mut *transaction).await?.is_some();
    transaction.commit().await?;
    Ok(is_protected)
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
        text + &format!(
            "tables in {}: {} newly protected, {} protected already, {} failed",
            self.schema,
            self.protected.len(),
            self.already_optional.len() + self.other_protection.len(),
            self.failed.len()
        )
    }
}
