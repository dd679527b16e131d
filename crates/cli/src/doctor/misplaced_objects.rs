//! Checks for the user's own objects in the schema `fencegate`, where a role of that name creates them.

use fencegate::{PrimaryPool, internal::database::postgres::begin_without_standby_check};

use super::report::{
    Report,
    Severity::{Note, Warning},
};

pub async fn check(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let mut transaction = begin_without_standby_check(pool).await?;
    // Postgres applies only the settings of the role that logs in.
    let role = sqlx::query_as(
        "select quote_ident(current_user), quote_ident(session_user) where current_schema = 'fencegate'",
    );
    if let Some::<(String, String)>((role, login)) = role.fetch_optional(&mut *transaction).await? {
        report
            .add(
                Note,
                format!("the role {role} creates its tables in the schema fencegate"),
            )
            .why("that schema is first in its search_path, and is meant for fencegate's objects only")
            .remedy(format!(
                "move its objects out of that schema first. Then: alter role {login} set search_path = public"
            ));
    }
    let may_list =
        sqlx::query_scalar("select has_function_privilege('fencegate.schema_objects()', 'execute')");
    let may_list: bool = may_list.fetch_one(&mut *transaction).await?;
    if !may_list {
        return Ok(());
    }
    let objects =
        "select kind || ' ' || identity from fencegate.schema_objects() where not is_own order by 1";
    let objects: Vec<String> = sqlx::query_scalar(objects).fetch_all(&mut *transaction).await?;
    for object in objects {
        report
            .add(
                Warning,
                format!("the {object} is yours, but is in fencegate's schema"),
            )
            .why("gateways serve nothing from there")
            .remedy(format!("alter {object} set schema public"));
    }
    Ok(())
}
