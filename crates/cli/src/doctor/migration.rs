//! Checks of whether a migration can succeed.

use fencegate::{
    PrimaryPool,
    internal::database::{SqlState, postgres::begin_without_standby_check},
};

use super::{
    report::{
        Report,
        Severity::{Down, Note, Warning},
    },
    schema_functions::source_file,
    serve_settings::NO_START,
};
use crate::args::ServeArgs;

/// This role, and whether the script lets it migrate: see sql/install/template.sql.
const MAY_MIGRATE_QUERY: &str = "
    select quote_ident(r.rolname),
           case when n.oid is null then has_database_privilege(current_database(), 'create')
                else r.oid in (n.nspowner, c.relowner) is true end
      from pg_roles r
      left join pg_namespace n on n.nspname = 'fencegate'
      left join pg_class c on c.relnamespace = n.oid and c.relname = 'migration'
     where r.rolname = current_user";

/// Reports a schema that a restore has mixed with an older one. Returns whether the schema is of one version.
pub async fn check_one_version(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<bool> {
    let check = sqlx::raw_sql(source_file("install/reject_mixed_schemas.sql"));
    let error = match check
        .execute(&mut *begin_without_standby_check(pool).await?)
        .await
    {
        Ok(_) => return Ok(true),
        Err(error) => error,
    };
    let raised = error
        .as_database_error()
        .filter(|_| SqlState::RaiseException.matches(&error));
    let Some((finding, remedy)) = raised.and_then(|raised| raised.message().split_once(". ")) else {
        return Err(error.into());
    };
    report
        .add(Down, finding)
        .why("jobs can fail, and no migration repairs this")
        .remedy(remedy);
    Ok(false)
}

/// Checks a missing or older schema for a gateway that migrates at its start.
pub async fn check_by_gateway(
    report: &mut Report,
    pool: &PrimaryPool,
    serve: &ServeArgs,
) -> anyhow::Result<()> {
    let query = sqlx::query_as(MAY_MIGRATE_QUERY);
    let (role, may_migrate): (String, bool) = query
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    let finding = "fencegate's tables are missing or too old";
    if !may_migrate {
        report
            .add(Down, format!("{finding}, and the role {role} may not migrate"))
            .why(NO_START)
            .remedy("fencegate migrate, as the owner of the schema fencegate, or else of this database");
        return Ok(());
    }
    report
        .add(Note, finding)
        .why("a gateway with these settings migrates when it starts");
    if serve.has_tables_or_functions() {
        report
            .add(Warning, "the served tables and functions cannot be checked yet")
            .why("a gateway does not start if one of them cannot be served")
            .remedy("run fencegate doctor again after the migration");
    }
    Ok(())
}
