//! Checks of Postgres.

use std::time::Instant;

use fencegate::{
    DatabaseError, PrimaryPool,
    internal::database::{
        SqlState,
        postgres::{PoolSize, begin_without_standby_check, connect},
        schema::check_migrated,
    },
};
use sqlx::{
    Connection, FromRow, PgConnection, Row,
    postgres::{PgConnectOptions, PgSslMode},
};

use super::{
    citus, lost_protections, migration, misplaced_objects, optional_mode, patterns, pgpool, publications,
    report::{
        Report,
        Severity::{Down, Note, Unsafe, Warning},
    },
    roles,
    schema_functions::replaced_functions,
    served_tables,
    server_version::{KnownBug, check_version},
    unreadable_files,
};
use crate::{
    args::ServeArgs,
    error_messages::{describe, hidden_view_advice},
    exit_status::database_error,
    schema::outdated_protections,
};

const POSTGRES_BUGS: &[KnownBug] = &[KnownBug {
    severity: Unsafe,
    fixed_in: &[[14, 0, 0]],
    effect: "fencegate's functions need a newer version",
}];

const FIX_AND_RETRY: &str = "fix the cause, and run fencegate doctor again";

const SETTINGS_QUERY: &str = "
    select current_setting('server_version') as version, current_setting('fsync') as fsync,
           current_setting('full_page_writes') as full_page_writes, current_setting('synchronous_commit') as synchronous_commit,
           current_setting('synchronous_standby_names') as standbys, pg_is_in_recovery() as is_standby,
           (select count(*) from pg_stat_replication r join pg_stat_activity a using (pid)
             where a.datname is null and (r.replay_lsn is not null or not sees_standbys)) as replicas,
           sees_standbys and not exists (select from pg_stat_replication r where r.sync_state in ('sync', 'quorum')) as lacks_synchronous,
           (select count(*) from pg_prepared_xacts where database = current_database()) as prepared,
           current_setting('log_parameter_max_length') <> '0' and
               (current_setting('log_statement') = 'all' or current_setting('log_min_duration_statement') = '0') as logs_parameters,
           current_setting('default_transaction_read_only') = 'on' as is_read_only,
           current_setting('neon.timeline_id', true) <> '' is true as is_neon,
           quote_ident(session_user) as login, clock_timestamp() as now
      from pg_has_role('pg_read_all_stats', 'usage') as sees_standbys";

/// The row of [`SETTINGS_QUERY`].
#[derive(FromRow)]
struct ServerSettings {
    version: String,
    fsync: String,
    full_page_writes: String,
    synchronous_commit: String,
    standbys: String,
    is_standby: bool,
    replicas: i64,
    lacks_synchronous: bool,
    prepared: i64,
    logs_parameters: bool,
    is_read_only: bool,
    /// Neon keeps its log on a quorum of storage servers, which appear as one standby, and not on the local
    /// disk.
    is_neon: bool,
    login: String,
    now: time::OffsetDateTime,
}

/// Finds the tables that must be protected again, with the arguments for `fencegate protect`. Either their
/// protection is broken, or their fence column is gone, or they have a new partition.
const PROTECTIONS_QUERY: &str = "
    select format('%I.%I', p.schema_name, p.table_name) as table, b.cause,
           case when not renamed.is_watched then b.problem end as problem,
           case when renamed.is_watched or c.oid is not null and not fencegate.is_fence_column(c.oid, p.fence_column)
                then p.fence_column end::text as lost_column,
           fencegate.protect_flags(p.fence, p.fence_column, p.mode, p.operations) as arguments
      from fencegate.protections() p
      left join fencegate.diagnose_protections() b
        on b.protected_table = format('%I.%I', p.schema_name, p.table_name) and b.cause <> 'outdated'
      left join (pg_namespace n join pg_class c on c.relnamespace = n.oid) on (n.nspname, c.relname) = (p.schema_name, p.table_name)
     cross join lateral (
          select exists (select from fencegate.own_triggers(c.oid) t
                          where fencegate.condition_column(c.oid, t.tgname) not in ('', p.fence_column))
      ) renamed (is_watched)
     where b.problem is not null
        or c.relkind <> 'v' and p.fence_column is not null
           and not fencegate.is_fence_column(c.oid, p.fence_column)
        or exists (select from pg_partition_tree(c.oid) part
                    where not exists (
                        -- A table that was in optional mode keeps those triggers when it is attached.
                        select from fencegate.own_triggers(part.relid) t
                         where p.mode = 'optional' or t.tgargs <> fencegate.trigger_arguments(null, null, 'optional')))
    union all
    -- Detached partitions, whose arguments are not stored.
    select b.protected_table, b.cause, b.problem, null, array['...'] from fencegate.diagnose_protections() b
     where b.cause <> 'outdated' and b.protected_table not in (
         select format('%I.%I', p.schema_name, p.table_name) from fencegate.protections() p)";

/// A row of [`PROTECTIONS_QUERY`].
#[derive(FromRow)]
struct DamagedProtection {
    table: String,
    cause: Option<String>,
    problem: Option<String>,
    lost_column: Option<String>,
    arguments: Vec<String>,
}

/// Roles that can replace the triggers of protected tables.
const TRIGGER_PRIVILEGES_QUERY: &str = "
    select c.oid::regclass::text as protected_table,
           string_agg(case a.grantee when 0 then 'public' else a.grantee::regrole::text end, ', ') as roles
      from pg_trigger t join pg_class c on c.oid = t.tgrelid, aclexplode(c.relacl) a
     where t.tgname = 'fencegate_statement' and a.privilege_type = 'TRIGGER' and a.grantee <> c.relowner
     group by c.oid order by 1";

/// Runs all checks of Postgres. `serve` has the settings of a gateway that connects with this URL.
pub async fn check(report: &mut Report, url: &str, serve: &ServeArgs) -> anyhow::Result<()> {
    let size = PoolSize {
        connections: 1,
        ..PoolSize::default()
    };
    let pool = connect(url, &size)?;
    pool.find_primary().await;
    let options = pool.connect_options();
    let (host, port) = (options.get_host(), options.get_port());
    report.server(format!(
        "database: postgres {} at {host}:{port}",
        options.get_database().unwrap_or_default()
    ));
    if let Some(error) = pool.problem().await {
        if let DatabaseError::CertificateFile(failure) = &error
            && unreadable_files::warn(
                report,
                "the server",
                unreadable_files::behind_url_failure(url, failure),
            )
        {
            return Ok(());
        }
        let remedy = match &error {
            DatabaseError::Url(_) => "name another server in --store, or change its URL".into(),
            DatabaseError::CertificateFile(_) => "correct the file, or its name in the URL".into(),
            DatabaseError::Unavailable(_) if pool.names_standby().await => {
                "name the primary in --store".into()
            }
            DatabaseError::NotPermitted(_) => "grant this role the privilege that the error names".into(),
            _ => format!("pg_isready -h {host} -p {port}; then check user, password and pg_hba.conf"),
        };
        let remedy = hidden_view_advice(&error).unwrap_or(remedy);
        report
            .add(Down, error.to_string())
            .why("no lease is granted, and nothing is read or written")
            .remedy(remedy);
        return Ok(());
    }
    // Read the options again. If TLS has failed, the test connection has changed `prefer` to `allow`.
    let options = pool.connect_options();
    check_one_primary(report, &pool).await;
    check_encryption(report, &options).await;
    let mut results = vec![
        pgpool::check(report, &pool).await,
        check_settings(report, &pool).await,
        citus::check(report, &pool).await,
        publications::check(report, &pool).await,
    ];
    if pool.forgets_statements() {
        report
            .add(
                Note,
                "connected through a pooler that does not keep prepared statements",
            )
            .why("each statement takes up to five round trips instead of one")
            .remedy("PgBouncer 1.21 or newer with max_prepared_statements");
    }
    check_connection_options(report, &options).await;
    super::connection_limit::check(report, &pool, serve).await;
    results.extend(check_schema(report, &pool, url, serve).await);
    for error in results.into_iter().filter_map(Result::err) {
        let grant = hidden_view_grant(&error);
        report
            .add(Down, format!("a check has failed: {}", describe(&error)))
            .why("this report may lack other problems")
            .remedy(grant.unwrap_or_else(|| FIX_AND_RETRY.into()));
    }
    Ok(())
}

/// Returns the grant that a check lacks, if it has failed on a hidden catalog view.
fn hidden_view_grant(error: &anyhow::Error) -> Option<String> {
    match error.downcast_ref::<sqlx::Error>() {
        Some(error) if SqlState::InsufficientPrivilege.matches(error) => {
            hidden_view_advice(&DatabaseError::NotPermitted(error.to_string()))
        }
        _ => hidden_view_advice(database_error(error)?),
    }
}

/// Runs the checks that need fencegate's schema, as far as this role may. Returns the result of each, because
/// one that fails must not hide the findings of the others.
async fn check_schema(
    report: &mut Report,
    pool: &PrimaryPool,
    url: &str,
    serve: &ServeArgs,
) -> Vec<anyhow::Result<()>> {
    let may_go_on = async {
        if !migration::check_one_version(report, pool).await? {
            return Ok(false);
        }
        roles::check_public_privileges(report, pool).await?;
        roles::check_lease_functions(report, pool).await
    };
    let may_go_on = may_go_on.await;
    if !matches!(may_go_on, Ok(true)) {
        return vec![may_go_on.map(drop)];
    }
    let is_gateway = serve.has_tables_or_functions();
    let mut results = match check_migrated(pool).await {
        Ok(()) => vec![
            check_protections_as_reader(report, pool, is_gateway).await,
            misplaced_objects::check(report, pool).await,
            served_tables::check(report, url, serve).await,
        ],
        Err(DatabaseError::NotPermitted(error)) => {
            let may_go_on = roles::check_limited_role(report, pool, Some(&error), is_gateway).await;
            if !matches!(may_go_on, Ok(true)) {
                return vec![may_go_on.map(drop)];
            }
            vec![check_protections_as_application(report, pool).await]
        }
        Err(DatabaseError::NotMigrated(_)) if serve.migrate => {
            return vec![migration::check_by_gateway(report, pool, serve).await];
        }
        Err(error) => {
            // A second schema in the wrong database would grant the same fences to other holders.
            let remedy = if matches!(error, DatabaseError::NotMigrated(_)) {
                "check that the URL names the right database. Then run fencegate migrate, as the owner of \
                 the schema fencegate, or else of this database"
            } else {
                FIX_AND_RETRY
            };
            report
                .add(Down, describe(&error.into()))
                .why("no lease is granted, and nothing is written")
                .remedy(remedy);
            return Vec::new();
        }
    };
    results.extend([
        patterns::check_protections(report, pool).await,
        optional_mode::check_unprotected_tables(report, pool).await,
        optional_mode::check_token_arrivals(report, pool).await,
        check_functions_and_triggers(report, pool).await,
        roles::check_disconnection(report, pool).await,
        roles::check_trial_lease(report, pool).await,
    ]);
    results
}

/// Checks that the servers of the URL are a primary and its standbys.
async fn check_one_primary(report: &mut Report, pool: &PrimaryPool) {
    let (servers, unreachable) = tokio::join!(pool.writable_servers(), pool.unreachable_servers());
    for (address, error) in unreachable {
        report
            .add(
                Warning,
                format!("the server {address} in the URL accepts no connection: {error}"),
            )
            .why("fencegate cannot use it after a failover")
            .remedy("start that server and check its pg_hba.conf, or remove it from --store");
    }
    if servers.len() > 1 {
        report
            .add(
                Unsafe,
                format!("several servers accept writes: {}", servers.join(", ")),
            )
            .why("each of them grants the same fence, and a client uses the one that answers first")
            .remedy("name only one primary and its standbys in --store; of Citus, name the coordinator");
    }
}

/// Reports a server that offers TLS which this program cannot use.
async fn check_encryption(report: &mut Report, options: &PgConnectOptions) {
    if matches!(options.get_ssl_mode(), PgSslMode::Allow)
        && let Err(error @ sqlx::Error::Io(_)) =
            PgConnection::connect_with(&options.clone().ssl_mode(PgSslMode::Prefer)).await
    {
        report
            .add(Warning, "connections are not encrypted, because TLS fails")
            .why("anyone who can read the network traffic can write with the tokens in it")
            .remedy(match error.into() {
                DatabaseError::Unavailable(cause_and_remedy) => cause_and_remedy,
                other => other.to_string(),
            });
    }
}

/// Checks whether the token of `fencegate run` would reach Postgres. PgBouncer either rejects PGOPTIONS or
/// drops it.
async fn check_connection_options(report: &mut Report, options: &PgConnectOptions) {
    let with_token = options.clone().options([("fencegate.token", "doctor")]);
    let connected = async {
        let mut connection = PgConnection::connect_with(&with_token).await?;
        let row = sqlx::raw_sql("select current_setting('fencegate.token', true)")
            .fetch_one(&mut connection)
            .await?;
        row.try_get::<Option<String>, _>(0)
    };
    let finding = match connected.await {
        Ok(Some(token)) if token == "doctor" => return,
        Ok(_) => "a connection pooler drops PGOPTIONS".to_owned(),
        // Poolers have no common error code for this, so check whether a connection without the option works.
        Err(sqlx::Error::Database(error)) if PgConnection::connect_with(options).await.is_ok() => {
            format!("a connection pooler refuses PGOPTIONS: {}", error.message())
        }
        // The other checks report a failed connection.
        Err(_) => return,
    };
    report
        .add(Note, finding)
        .why(
            "`fencegate run` passes the token on in this variable, so its commands cannot connect, or write \
             without it. A table in enforce mode refuses those writes. With tables in optional mode, `run` \
             refuses to start",
        )
        .remedy(
            "let the command connect to Postgres itself; or give `run` the flag --explicit-token, and call \
             fencegate.enter in the command",
        );
}

/// Checks that the functions and triggers are those of the schema's version.
async fn check_functions_and_triggers(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let replaced = replaced_functions(pool).await?.join(", ");
    if replaced.is_empty() {
        report.ok("its tables and functions have the version of this program, or a newer one");
    } else {
        report
            .add(
                Unsafe,
                format!("these functions are not those of the schema's version: {replaced}"),
            )
            .why("an older fencegate or a user has replaced them, so they may accept stale writes")
            .remedy("fencegate migrate, as the owner of the schema fencegate");
    }
    for (table, owner) in outdated_protections(pool).await? {
        report
            .add(Unsafe, format!("{table} has the triggers of an earlier version"))
            .why("some stale writes can get past them")
            .remedy(format!("as {owner}: call fencegate.renew_protections()"));
    }
    Ok(())
}

/// Checks the protections as far as a role that may read fencegate's tables can.
async fn check_protections_as_reader(
    report: &mut Report,
    pool: &PrimaryPool,
    is_gateway: bool,
) -> anyhow::Result<()> {
    if roles::may_call_private_functions(pool).await? {
        return check_protections(report, pool).await;
    }
    roles::check_limited_role(report, pool, None, is_gateway).await?;
    check_protections_as_application(report, pool).await
}

/// Finds broken protections with the public functions, for a role without the owner's privileges.
async fn check_protections_as_application(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let broken = sqlx::query_as(
        "select protected_table, b.cause, b.problem, l.remedy
           from fencegate.diagnose_protections() b
           left join fencegate.lost_protections() l using (protected_table)
          where b.cause <> 'outdated'",
    );
    let broken: Vec<(String, String, String, Option<String>)> = broken
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?;
    for (table, cause, problem, remedy) in broken {
        let protect = lost_protections::protect_statement(remedy.as_deref().unwrap_or("protect it again"));
        lost_protections::report(report, &table, &cause, &problem, &protect);
    }
    Ok(())
}

async fn check_settings(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let sent = Instant::now();
    let server: ServerSettings = sqlx::query_as(SETTINGS_QUERY)
        .fetch_one(&mut *begin_without_standby_check(pool).await?)
        .await?;
    let duration = sent.elapsed();
    check_version(report, "PostgreSQL", &server.version, POSTGRES_BUGS);
    for (setting, value, severity, reason) in [
        (
            "fsync",
            &server.fsync,
            Unsafe,
            "a crash of the machine can lose or corrupt everything that was committed",
        ),
        (
            "full_page_writes",
            &server.full_page_writes,
            Unsafe,
            "a crash of the machine can corrupt pages that were half written",
        ),
        (
            "synchronous_commit",
            &server.synchronous_commit,
            Warning,
            "fencegate turns it on for fenced transactions; a crash can lose other commits that were \
                acknowledged",
        ),
    ] {
        match value.as_str() {
            "off" if server.is_neon && setting != "synchronous_commit" => {
                report.ok(format!("{setting} is off, which Neon's storage does not need"));
            }
            "off" => {
                report
                    .add(severity, format!("{setting} is off"))
                    .why(reason)
                    .remedy(format!(
                        "alter system set {setting} = on; select pg_reload_conf();"
                    ));
            }
            value => report.ok(format!("{setting} is {value}")),
        }
    }
    if server.is_standby {
        report
            .add(Unsafe, "it is a standby")
            .why("it accepts no writes")
            .remedy("name the primary in --store");
    }
    if server.is_read_only {
        report
            .add(Down, "default_transaction_read_only is on")
            .why("no lease is granted, and nothing is written")
            .remedy(format!(
                "find out who has set it: a provider does so when the disk is full, and an operator during a \
                 move to another server. If this server should accept writes: alter role {} set \
                 default_transaction_read_only = off",
                server.login
            ));
    }
    if !server.is_neon && !server.standbys.is_empty() && (server.replicas == 0 || server.lacks_synchronous) {
        report
            .add(
                Down,
                "commits wait for a synchronous standby, and none is connected",
            )
            .why("no lease is granted, and nothing is written")
            .remedy(
                "start the standby, and check that synchronous_standby_names has its name. If you clear that \
                 setting instead, a failover can lose acknowledged writes",
            );
    }
    if server.replicas > 0 && server.standbys.is_empty() {
        report
            .add(Warning, "its replication is asynchronous")
            .why("a failover ends all leases, and can lose the last acknowledged writes")
            .remedy(
                "with two standbys or more, set synchronous_standby_names = 'ANY 1 (*)'. With only one, that \
                 stops all writes while the standby is down",
            );
    }
    if server.logs_parameters {
        report
            .add(Warning, "it logs the bind parameters of all statements")
            .why("readers of the log can write with the tokens in it, until their leases end")
            .remedy("alter system set log_parameter_max_length = 0; select pg_reload_conf();");
    }
    let prepared = server.prepared;
    if prepared > 0 {
        report
            .add(Warning, format!("{prepared} prepared transactions are open"))
            .why("a prepared transaction with a token blocks all later holders, and fencegate cannot end it")
            .remedy(
                "select * from pg_prepared_xacts; let their transaction manager finish them. Only if it \
                 cannot, run commit prepared or rollback prepared, as the other participants did",
            );
    }
    report.clock(server.now, duration);
    Ok(())
}

async fn check_protections(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let mut transaction = begin_without_standby_check(pool).await?;
    let protections: Vec<DamagedProtection> = sqlx::query_as(PROTECTIONS_QUERY)
        .fetch_all(&mut *transaction)
        .await?;
    for damaged in protections {
        let table = damaged.table;
        let cause = damaged.cause.as_deref();
        let protect = lost_protections::protect_command(&table, cause, &damaged.arguments);
        match (cause.zip(damaged.problem), damaged.lost_column) {
            (Some((cause, problem)), _) => {
                lost_protections::report(report, &table, cause, &problem, &protect);
            }
            (None, Some(column)) => report
                .add(
                    Down,
                    format!("the column \"{column}\" of {table}, which named the fence of each row, is gone, replaced or has another type"),
                )
                .why("writes to the table can be refused, even with the token")
                .remedy(format!("with the right column: {protect}")),
            (None, None) => report
                .add(
                    Note,
                    format!("{table} has a new partition: protect it again"),
                )
                .why(
                    "until then, the partition can be truncated by itself, and loses its protection when it is detached",
                )
                .remedy(protect),
        }
    }
    let privileges: Vec<(String, String)> = sqlx::query_as(TRIGGER_PRIVILEGES_QUERY)
        .fetch_all(&mut *transaction)
        .await?;
    for (table, roles) in privileges {
        report
            .add(
                Warning,
                format!("the privilege TRIGGER on {table} is granted to {roles}"),
            )
            .why("these roles can replace the triggers that protect the table")
            .remedy(format!("revoke trigger on {table} from {roles}"));
    }
    Ok(())
}
