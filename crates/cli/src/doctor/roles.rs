//! Checks of what this role, and the owner of the schema, may do in Postgres.

use fencegate::{DatabaseError, PrimaryPool, internal::database::postgres::begin_without_standby_check};

use super::{
    report::{
        Report,
        Severity::{Down, Note, Unsafe, Warning},
    },
    schema_functions::revoked_functions,
};

/// Functions for operators. Every migration revokes them from `public`.
const OPERATOR_FUNCTIONS: [&str; 3] = ["delete_idle_fences", "force_release", "reopen"];

/// Lists the functions among `$1` that every role may call, and whether they reject those roles because the
/// schema has lost its privileges (`sql/fences/require_grants.sql`).
const PUBLIC_FUNCTIONS_QUERY: &str = "
    select string_agg(distinct p.proname::text, ', ') filter (where p.proname = any ($1)),
           bool_or(p.proname = 'require_grants') is true
      from pg_proc p
     where p.pronamespace = to_regnamespace('fencegate')
       and has_function_privilege('public', p.oid, 'execute')";

/// This role, the statement that gives it the privileges of the schema's owner, whether it may use the
/// schema, and what it may do there that an application may not. Only a security definer lets a role do more
/// than its own privileges allow. `set role` depends on the role that has logged in. While the schema has
/// lost its privileges, the functions for operators reject all roles but the owner.
///
/// A member of a superuser can become that superuser, so the statement then ends in a comment that says so.
const ROLES_QUERY: &str = "
    with assumable as (
        select r.oid, r.rolname = current_user as is_current from pg_roles r
         where pg_has_role(session_user, r.oid, case when current_setting('server_version_num')::int >= 160000
                                                     then 'set' else 'member' end)
    ), ability as (
        select r.*, 'call ' || p.proname as action from assumable r, pg_proc p
         where p.pronamespace = to_regnamespace('fencegate') and p.prosecdef
           and has_function_privilege(r.oid, p.oid, 'execute')
           and (p.proname = any ($1) or not has_function_privilege('public', p.oid, 'execute'))
           and not exists (select from pg_proc g
                            where g.pronamespace = p.pronamespace and g.proname = 'require_grants'
                              and has_function_privilege('public', g.oid, 'execute')
                              and not pg_has_role(r.oid, g.proowner, 'usage'))
         union
        select r.*, access.verb || ' the table ' || c.relname
          from assumable r, pg_class c,
               (values ('read', 'select'), ('change', 'insert, update, delete, truncate'))
                   access (verb, privileges)
         where c.relnamespace = to_regnamespace('fencegate') and c.relkind = 'r'
           and has_table_privilege(r.oid, c.oid, access.privileges)
           and not has_table_privilege('public', c.oid, access.privileges))
    select quote_ident(current_user),
           case when n.nspowner in (select oid from assumable)
                then format('alter role %I set role = %s', session_user, n.nspowner::regrole)
                else format('grant %s to %I', n.nspowner::regrole, current_user) end
           || case when (select r.rolsuper from pg_roles r where r.oid = n.nspowner)
                   then ' -- this makes it a superuser: docs/operations/production.md has safer roles' else '' end,
           has_schema_privilege(n.oid, 'usage'),
           array(select action from ability where is_current
                  union
                 select format('gain further privileges with `set role %s`', a.oid::regrole) from ability a
                  where a.action not in (select action from ability where is_current)
                  order by 1)
      from pg_namespace n where n.nspname = 'fencegate'";

/// Whether this role may call the one private function that the full check of the protections needs.
const OWNER_FUNCTION_QUERY: &str = "
    select bool_and(has_function_privilege(p.oid, 'execute')) is true from pg_proc p
     where p.pronamespace = to_regnamespace('fencegate') and p.proname = 'condition_column'";

/// The grant that lets the owner disconnect any writer, whether the logins need it, whether the owner is a
/// superuser, and the grant that lets the owner identify their sessions.
const DISCONNECTION_QUERY: &str = "
    select fencegate.missing_grant(), fencegate.takeover_warning() is not null,
           (select r.rolsuper from pg_roles r where r.oid = n.nspowner),
           case when not pg_has_role(n.nspowner, 'pg_read_all_stats', 'usage')
                then 'grant pg_monitor to ' || n.nspowner::regrole end
      from pg_namespace n where n.nspname = 'fencegate'";

/// The logins that may not use fencegate, but may write to a protected table with the token of
/// `fencegate run`, and that the schema's owner may not disconnect.
const OTHER_WRITERS_QUERY: &str = "
    select string_agg(distinct quote_ident(r.rolname), ' or ')
      from pg_roles r, pg_namespace n, fencegate.present_protections() p
     where n.nspname = 'fencegate' and r.rolcanlogin and not has_schema_privilege(r.oid, n.oid, 'usage')
       and not pg_has_role(n.nspowner, r.oid, 'usage')
       and fencegate.may_write(r.oid, p.relation)";

/// The name is random, so that two checks do not wait for each other.
const TRIAL_LEASE: &str = "
    with fence as materialized (select 'fencegate:health:' || gen_random_uuid() as name)
    select fencegate.renew(name, fencegate.acquire(name, '1 min')) from fence";

/// Checks that the schema has not lost its privileges, and that the functions for operators are not public.
pub async fn check_public_privileges(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let query = sqlx::query_as(PUBLIC_FUNCTIONS_QUERY).bind(OPERATOR_FUNCTIONS);
    let (functions, has_lost_privileges): (Option<String>, bool) = query
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    if has_lost_privileges {
        report
            .add(Warning, "the schema fencegate has lost its privileges")
            .why(
                "applications may be unable to read its views, and only its owner can force a release. \
                 `pg_restore --no-acl` causes this, and also drops your own grants",
            )
            .remedy(
                "fencegate migrate, as the owner of the schema fencegate. After such a restore, also repeat \
                 your grants, including those that served functions and triggers need",
            );
    } else if let Some(functions) = functions {
        report
            .add(
                Warning,
                format!("every role that may use fencegate may also call {functions}"),
            )
            .why("an application can interfere with any job")
            .remedy("fencegate migrate, as the owner of the schema fencegate");
    }
    Ok(())
}

/// Returns whether this role may use the schema only as a member of `pg_read_all_data`.
async fn may_only_read(pool: &PrimaryPool) -> anyhow::Result<bool> {
    let checked = sqlx::query("select fencegate.require_lease_privilege()")
        .execute(&mut *begin_without_standby_check(pool).await?)
        .await;
    match checked.map_err(DatabaseError::from) {
        Ok(_) => Ok(false),
        Err(DatabaseError::NotPermitted(_)) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns `false` if this role may use the schema, but may not call all the functions that leases need.
/// Scripts that harden a database revoke them.
pub async fn check_lease_functions(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<bool> {
    let revoked = revoked_functions(pool).await?.join(", ");
    if !revoked.is_empty() {
        report
            .add(
                Down,
                format!("this role may not call functions that leases need: {revoked}"),
            )
            .why("it cannot acquire, renew or release leases, or write under them")
            .remedy("fencegate migrate, as the owner of the schema fencegate, grants them again");
    }
    Ok(revoked.is_empty())
}

/// Returns whether a role that may read fencegate's tables may also call its private functions. A member of
/// `pg_read_all_data` may not.
pub async fn may_call_private_functions(pool: &PrimaryPool) -> anyhow::Result<bool> {
    let query = sqlx::query_scalar(OWNER_FUNCTION_QUERY);
    Ok(query
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?)
}

/// Checks a role that lacks the privileges of the schema's owner. An application needs only the schema,
/// whereas a gateway needs those privileges. With an `error`, the role may not even read fencegate's tables,
/// so no gateway is ready. Returns whether the role may use the schema.
pub async fn check_limited_role(
    report: &mut Report,
    pool: &PrimaryPool,
    error: Option<&str>,
    is_gateway: bool,
) -> anyhow::Result<bool> {
    let query = sqlx::query_as(ROLES_QUERY).bind(OPERATOR_FUNCTIONS);
    let (role, membership, may_use, others): (String, String, bool, Vec<String>) = query
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    match error {
        Some(error) if is_gateway => report
            .add(Down, format!("the role {role} may not run a gateway: {error}"))
            .why(
                "--table and --function need a gateway's role. To check an application's role, \
                 leave those settings out",
            )
            .remedy(membership),
        None if is_gateway => report
            .add(
                Warning,
                format!("the role {role} lacks privileges of the schema's owner"),
            )
            .why("a gateway starts, but requests that need them fail, such as writes of records")
            .remedy(membership),
        Some(error) if !may_use => report
            .add(Unsafe, format!("the role {role} may not use fencegate: {error}"))
            .why(
                "it cannot acquire leases or call fencegate.enter. It can write to tables in enforce mode \
                 only with a token in PGOPTIONS, as under `fencegate run`",
            )
            .remedy(format!(
                "grant usage on schema fencegate to {role}; or, for a gateway, {membership}"
            )),
        None if may_only_read(pool).await? => report
            .add(
                Note,
                format!("the role {role} may read fencegate's tables, but may not acquire leases"),
            )
            .why("it has only pg_read_all_data, which is enough for monitoring and backups")
            .remedy(format!("for a job: grant usage on schema fencegate to {role}")),
        _ => {
            let others = if others.is_empty() {
                "but nothing else that needs a grant in the schema fencegate".to_owned()
            } else {
                format!("and also {}", others.join(", "))
            };
            let finding = format!(
                "the role {role} may acquire leases and write to protected tables if it has privileges on \
                 them, {others}"
            );
            report
                .add(Note, finding)
                .why("gateways and writes of records need the privileges of the schema's owner")
                .remedy(format!("for a gateway: {membership}"));
        }
    }
    Ok(may_use)
}

/// Acquires and renews a lease, in a transaction that is rolled back. A role that is meant to read only is
/// left to [`check_limited_role`].
pub async fn check_trial_lease(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    if may_only_read(pool).await? {
        return Ok(());
    }
    let mut transaction = begin_without_standby_check(pool).await?;
    let renewed = sqlx::query_scalar(TRIAL_LEASE).fetch_one(&mut *transaction).await;
    let cause = match renewed.map_err(DatabaseError::from) {
        Ok(Some(true)) => None,
        Ok(_) => Some("the renewal was rejected".to_owned()),
        Err(error) => Some(error.to_string()),
    };
    match cause {
        None => report.ok("a lease can be acquired and renewed"),
        Some(cause) => report
            .add(Down, format!("a lease cannot be acquired and renewed: {cause}"))
            .why("jobs cannot run")
            .remedy(
                "fix the findings above, and grant the schema's owner any privilege that the error names",
            ),
    }
    Ok(transaction.rollback().await?)
}

/// Checks whether a holder that stalls can be disconnected, so that the next one does not wait for it.
pub async fn check_disconnection(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let query = sqlx::query_as(DISCONNECTION_QUERY);
    let (signal_grant, is_needed, is_superuser, statistics_grant): (
        Option<String>,
        bool,
        bool,
        Option<String>,
    ) = query
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    match signal_grant {
        None if is_superuser => report.ok("stalled writers can be disconnected when their lease is over"),
        None => report.ok("stalled writers can be disconnected when their lease is over, except superusers"),
        Some(grant) if is_needed => report
            .add(
                Warning,
                "the owner of the schema fencegate may not disconnect sessions",
            )
            .why("a job that stalls in a transaction keeps the jobs of other logins waiting")
            .remedy(grant),
        Some(grant) => return check_other_writers(report, pool, grant).await,
    }
    if let Some(grant) = statistics_grant {
        report
            .add(
                Note,
                "the owner of the schema fencegate may not see when sessions began",
            )
            .why("after enter_session, a takeover may disconnect a later session with the same process id")
            .remedy(grant);
    }
    Ok(())
}

/// Checks the disconnection if only one login may acquire leases. Another one may still be that of a job, but
/// also that of an application without tokens, so it gets only a note.
async fn check_other_writers(report: &mut Report, pool: &PrimaryPool, grant: String) -> anyhow::Result<()> {
    let writers: Option<String> = sqlx::query_scalar(OTHER_WRITERS_QUERY)
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    match writers {
        None => report.ok("stalled writers can be disconnected, because there is only one login for jobs"),
        Some(writers) => report
            .add(
                Note,
                format!("a command of `fencegate run` that logs in as {writers} cannot be disconnected"),
            )
            .why("if it stalls in a transaction, it keeps the next holder waiting")
            .remedy(grant),
    }
    Ok(())
}
