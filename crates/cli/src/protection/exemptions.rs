//! Tables that `protect --all-tables` and `run` leave unprotected on purpose. They are stored by name, so a
//! table need not exist yet.

use fencegate_gateway::store::SQL_NAME_PATTERN;
use sqlx::{FromRow, PgConnection, postgres::types::Oid};

use super::connection::explain;

/// Returns the schema and the name that `$1` stands for, with `$2` as the default schema. It is first read as
/// in SQL, and otherwise literally. If there is no such table, it returns both spellings.
const SPELLINGS_QUERY: &str = r#"
    with spelling as (
        select s.rank, n.nspname::text, s.parts[cardinality(s.parts)]::name::text as relname, c.oid
          from (values (1, case when $1 ~ $3 then parse_ident($1) end),
                       (2, case when strpos($1, '"') = 0 then string_to_array($1, '.') end)) s (rank, parts)
          join pg_namespace n
            on n.nspname = case cardinality(s.parts) when 1 then coalesce($2, current_schema)
                                                     when 2 then s.parts[1] end
          left join pg_class c on c.relnamespace = n.oid and c.relname = s.parts[cardinality(s.parts)]::name)
    select distinct nspname as schema, relname as table, format('%I.%I', nspname, relname) as qualified, oid
      from spelling
     where rank = coalesce((select min(rank) from spelling where oid is not null), rank) order by 3"#;

/// `fencegate.unprotect` would also remove the protection of a child.
const END_OPTIONAL_MODE: &str = "
    select fencegate.unprotect($1::oid) from fencegate.protection_of($1::oid) p
     where p.is_optional and not exists (
               select from fencegate.present_protections() child, fencegate.ancestors(child.relation) parent
                where parent = $1::oid and child.mode <> 'optional')";

#[derive(FromRow)]
pub struct TableName {
    pub schema: String,
    table: String,
    /// Quoted for SQL.
    pub qualified: String,
    /// `None` if there is no such table.
    pub oid: Option<Oid>,
}

/// Returns the tables that a name can stand for. The list is empty if it names no schema of this database.
pub async fn resolve(
    connection: &mut PgConnection,
    name: &str,
    default_schema: Option<&str>,
) -> anyhow::Result<Vec<TableName>> {
    let query = sqlx::query_as(SPELLINGS_QUERY)
        .bind(name)
        .bind(default_schema)
        .bind(SQL_NAME_PATTERN);
    query.fetch_all(connection).await.map_err(explain)
}

/// Stores the exemption, and ends the table's optional mode. Another protection stays.
pub async fn exempt(connection: &mut PgConnection, name: &TableName) -> anyhow::Result<()> {
    let remember = sqlx::query("select fencegate.remember_exemption($1::name, $2::name)");
    remember
        .bind(&name.schema)
        .bind(&name.table)
        .execute(&mut *connection)
        .await
        .map_err(explain)?;
    if let Some(oid) = name.oid {
        sqlx::query(END_OPTIONAL_MODE)
            .bind(oid)
            .execute(connection)
            .await
            .map_err(explain)?;
    }
    Ok(())
}

/// For `unprotect`: if the name is that of a future table in a schema of `--all-tables`, stores its
/// exemption, and returns its qualified name.
pub async fn exempt_future_table(
    connection: &mut PgConnection,
    name: &str,
) -> anyhow::Result<Option<String>> {
    let mut qualified = None;
    for name in resolve(connection, name, None).await? {
        let query =
            sqlx::query("select from fencegate.optional_schema where name = $1::name").bind(&name.schema);
        if name.oid.is_none()
            && query
                .fetch_optional(&mut *connection)
                .await
                .map_err(explain)?
                .is_some()
        {
            exempt(connection, &name).await?;
            qualified = Some(name.qualified);
        }
    }
    Ok(qualified)
}
