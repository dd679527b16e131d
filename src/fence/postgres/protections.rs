//! Lists of the protected tables.

use sqlx::{Row, postgres::PgRow};

use crate::{
    database::postgres as database,
    error::Error,
    fence::{LostProtection, ProtectedTable},
};

const ALL_QUERY: &str = r#"
    select t.name as "table", p.fence_column as "column", p.mode = 'optional' as is_optional,
           case when p.fence_column is null then p.fence end as fence,
           case when p.fence_column is not null then rtrim(p.fence, '/') end as fence_prefix,
           case when not p.operations @> '{insert,update,delete}' then p.operations end as operations,
           case when t.name in (select b.protected_table from fencegate.broken_protections() b)
                then 'NOT PROTECTED' else p.mode end as mode
      from fencegate.protections() p, format('%I.%I', p.schema_name, p.table_name) t (name)
     order by 1"#;

pub(super) async fn all(pool: &database::PrimaryPool) -> Result<Vec<ProtectedTable>, Error> {
    let rows = database::rows(pool, || sqlx::query(ALL_QUERY)).await?;
    let table = |row: &PgRow| {
        Ok(ProtectedTable {
            table: row.try_get("table")?,
            fence: row.try_get("fence")?,
            column: row.try_get("column")?,
            fence_prefix: row.try_get("fence_prefix")?,
            mode: row.try_get("mode")?,
            operations: row.try_get("operations")?,
            is_optional: row.try_get("is_optional")?,
        })
    };
    rows.iter().map(table).collect()
}

pub(super) async fn lost(pool: &database::PrimaryPool) -> Result<Vec<LostProtection>, Error> {
    let query = || sqlx::query("select * from fencegate.protection_remedies() order by protected_table");
    let lost = |row: &PgRow| {
        Ok(LostProtection {
            table: row.try_get("protected_table")?,
            fence: row.try_get("fence")?,
            cause: row.try_get("cause")?,
            problem: row.try_get("problem")?,
            remedy: row.try_get("remedy")?,
        })
    };
    let rows = database::rows(pool, query).await?;
    rows.iter().map(lost).collect()
}
