//! Finds a table by the name that the user has typed, and protects it.

use anyhow::bail;
use fencegate::internal::{database::postgres, text::shell_word};
use fencegate_gateway::store::SQL_NAME_PATTERN;
use sqlx::{FromRow, PgConnection, Postgres, Transaction, postgres::types::Oid};

use super::connection::explain;

/// Finds a table by its name. The name is first parsed as in SQL, and otherwise taken literally.
const TABLE_QUERY: &str = r#"
    select c.oid, format('%I.%I', n.nspname, c.relname) as name,
           -- See fencegate.check_statement. Each argument has a zero byte behind it.
           (select string_to_array(encode(t.tgargs, 'escape'), '\000') from pg_trigger t
             where t.tgrelid = c.oid and t.tgname = 'fencegate_statement') as arguments
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.oid = coalesce(
               case when $1 ~ $2 then to_regclass($1) end,
               to_regclass((select string_agg(quote_ident(part), '.' order by place)
                              from unnest(string_to_array($1, '.')) with ordinality as p (part, place))))"#;

/// A row of [`TABLE_QUERY`].
#[derive(FromRow)]
pub struct FoundTable {
    pub oid: Oid,
    /// Qualified, and quoted for SQL.
    pub name: String,
    /// The arguments of its protection's trigger, if it is protected.
    pub arguments: Option<Vec<String>>,
}

/// Lists tables of this name in all schemas.
const SAME_NAME_QUERY: &str = r#"
    select c.oid::regclass::text
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'p') and c.relname in ($1, lower($1), trim('"' from $1)) and n.nspname !~ '^pg_'"#;

/// The arguments of `fencegate.protect`.
pub struct Protection<'a> {
    pub fence: Option<&'a str>,
    pub column: Option<&'a str>,
    pub mode: &'a str,
    pub operations: &'a str,
    pub prefix: &'a str,
}

/// Protects a table, and commits. Returns the table as it was before.
pub async fn protect(
    mut transaction: Transaction<'_, Postgres>,
    name: &str,
    protection: Protection<'_>,
) -> anyhow::Result<FoundTable> {
    let table = find_table(&mut transaction, name).await?;
    sqlx::query("select fencegate.protect($1::oid, $2, $3::name, $4, $5, $6)")
        .bind(table.oid)
        .bind(protection.fence)
        .bind(protection.column)
        .bind(protection.mode)
        .bind(protection.operations)
        .bind(protection.prefix)
        .execute(&mut *transaction)
        .await
        .map_err(explain)?;
    postgres::commit(transaction).await?;
    Ok(table)
}

/// Returns whether no table in any schema has this name.
pub async fn is_unknown(connection: &mut PgConnection, name: &str) -> anyhow::Result<bool> {
    Ok(lookup_table(connection, name).await?.is_none()
        && same_name_tables(connection, name).await?.is_empty())
}

/// Finds a table, or fails with the tables that the user may have meant.
pub async fn find_table(connection: &mut PgConnection, name: &str) -> anyhow::Result<FoundTable> {
    if let Some(table) = lookup_table(connection, name).await? {
        return Ok(table);
    }
    let tables = same_name_tables(connection, name).await?;
    if tables.is_empty() {
        bail!("there is no table {name} in this database");
    }
    let tables: Vec<_> = tables.iter().map(|table| shell_word(table)).collect();
    bail!(
        "there is no table {name} in the search path. Do you mean {}?",
        tables.join(" or ")
    )
}

async fn lookup_table(connection: &mut PgConnection, name: &str) -> anyhow::Result<Option<FoundTable>> {
    let query = sqlx::query_as(TABLE_QUERY).bind(name).bind(SQL_NAME_PATTERN);
    query.fetch_optional(connection).await.map_err(explain)
}

async fn same_name_tables(connection: &mut PgConnection, name: &str) -> anyhow::Result<Vec<String>> {
    let query = sqlx::query_scalar(SAME_NAME_QUERY).bind(name);
    query.fetch_all(connection).await.map_err(explain)
}
