//! Lists of the protected tables.

use sqlx::FromRow;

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

const LOST_QUERY: &str = r#"
    select protected_table as "table", fence, cause, problem, remedy from fencegate.protection_remedies()
     order by 1"#;

pub(super) async fn all(pool: &database::PrimaryPool) -> Result<Vec<ProtectedTable>, Error> {
    let rows = database::rows(pool, || sqlx::query(ALL_QUERY)).await?;
    Ok(rows.iter().map(FromRow::from_row).collect::<Result<_, _>>()?)
}

pub(super) async fn lost(pool: &database::PrimaryPool) -> Result<Vec<LostProtection>, Error> {
    let rows = database::rows(pool, || sqlx::query(LOST_QUERY)).await?;
    Ok(rows.iter().map(FromRow::from_row).collect::<Result<_, _>>()?)
}
