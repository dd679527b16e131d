//! Compares the schema's functions and their grants with the script that installs them.

use fencegate::{
    DatabaseError, PrimaryPool,
    internal::database::{
        postgres::one,
        schema::{REVISION, SCRIPT},
    },
};
use sqlx::Row;

/// Returns the part of [`SCRIPT`] that comes from this file in `sql/`, or nothing if there is no such file.
pub fn source_file(path: &str) -> &'static str {
    let file = SCRIPT.split_once(&format!("-- sql/{path}\n"));
    file.and_then(|(_, rest)| rest.split("$file$").nth(1))
        .unwrap_or_default()
}

/// Returns the functions that are not those of [`SCRIPT`], although the schema has its revision, because
/// they were replaced or edited.
///
/// # Errors
/// [`DatabaseError::NotMigrated`] if the schema has no revision.
pub async fn replaced_functions(pool: &PrimaryPool) -> Result<Vec<String>, DatabaseError> {
    let row = one(pool, || {
        sqlx::query(
            "select array(select distinct p.proname::text from pg_proc p
                           where p.pronamespace = 'fencegate'::regnamespace and fencegate.revision() = $1
                             and strpos($2, 'fencegate.' || p.proname || '(') > 0 and strpos($2, p.prosrc) = 0
                           order by 1)",
        )
        .bind(REVISION)
        .bind(SCRIPT)
    });
    Ok(row.await?.try_get(0)?)
}

/// Returns the functions for leases and tokens that [`SCRIPT`] grants to all programs, and that this role may
/// not call. Returns none if the role may not use the schema at all, or if the schema has another revision.
pub async fn revoked_functions(pool: &PrimaryPool) -> Result<Vec<String>, DatabaseError> {
    let grants = ["install", "leases", "tokens"].map(|folder| source_file(&format!("{folder}/grants.sql")));
    let row = one(pool, || {
        sqlx::query(
            r"select array(
                select p.proname::text from pg_proc p join pg_namespace n on n.oid = p.pronamespace
                 where n.nspname = 'fencegate' and has_schema_privilege(n.oid, 'usage')
                   and strpos(regexp_replace($2, '\W+', ' ', 'g'), 'fencegate ' || p.proname || ' ') > 0
                   and exists (select from pg_proc r
                                where r.pronamespace = n.oid and r.proname = 'revision'
                                  and substring(r.prosrc from '[0-9]+') = $1::text)
                 group by p.proname having not bool_or(has_function_privilege(p.oid, 'execute')) order by 1)",
        )
        .bind(REVISION)
        .bind(grants.concat())
    });
    Ok(row.await?.try_get(0)?)
}
