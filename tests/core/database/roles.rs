//! Rights: `grant usage on schema fencegate` is all that a program needs, and it gives no way around the
//! rule.

use std::time::Duration;

use fencegate::{Locks, Token, connect};
use testkit::{Backend, Postgres, Session, eventually::in_time, session::ISOLATION_LEVELS};

/// A role `app` with the right to use the schema, a role `stranger` without it, and a protected table that
/// both may write to.
async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin
        .must(
            "create role app login; create role stranger login; grant usage on schema fencegate to app;
             create table t (n int); select fencegate.protect('t', fence => 'f');
             grant select, insert, update, delete, truncate on t to app, stranger",
        )
        .await;
    (backend, admin)
}

fn url_of(backend: &Backend, role: &str) -> String {
    backend.url.replace("postgres@", &format!("{role}@"))
}

#[tokio::test]
async fn program_needs_only_usage_of_the_schema() {
    let (backend, mut admin) = backend().await;
    let mut app = Session::open(&url_of(&backend, "app")).await;
    for isolation in ISOLATION_LEVELS {
        let token = app.acquire("f").await;
        app.begin(isolation).await;
        app.enter("f", &token).await.unwrap();
        app.must("insert into t values (1); commit").await;
        assert_eq!(app.call("renew", "f", &token).await, Ok(true));
        assert_eq!(app.call("release", "f", &token).await, Ok(true));
    }
    app.must("select fencegate.take('f'); select * from fencegate.fences")
        .await;
    app.must("call fencegate.wait('g', '1 s')").await;
    app.must(
        "select fencegate.renew_many(array[fence], array[token]),
                fencegate.release(fence, token, exit_code => 1)
           from fencegate.acquire_slot('s', 2);
         select * from fencegate.history; select * from fencegate.rejections;
         select * from fencegate.troubled_fences",
    )
    .await;
    app.must("create temp table mine (n int)").await;

    // From Rust.
    let locks: Locks = connect(&url_of(&backend, "app"), None).await.unwrap();
    let lease = locks.acquire("rust", Duration::from_secs(20)).await.unwrap();
    let pool = sqlx::PgPool::connect(&url_of(&backend, "app")).await.unwrap();
    lease.begin(&pool).await.unwrap().commit().await.unwrap();
    lease.renew().await.unwrap();
    lease.release().await.unwrap();

    // An owner of tables protects them.
    admin.must("grant create on schema public to app").await;
    app.must("create table own (fence text); select fencegate.protect('own', fence_column => 'fence')")
        .await;
    assert_eq!(app.run("insert into own values ('f')").await, Err("ZF003".into()));
    app.must("select fencegate.unprotect('own')").await;
}

#[tokio::test]
async fn program_cannot_get_around_the_rule() {
    let (backend, mut admin) = backend().await;
    let token = admin.acquire("f").await;
    let mut app = Session::open(&url_of(&backend, "app")).await;
    for sql in [
        "select holder from fencegate.current_token",
        "update fencegate.current_token set number = 100",
        "insert into fencegate.current_token (name) values ('x')",
        "delete from fencegate.current_token",
        "truncate fencegate.current_token",
        "begin; lock fencegate.current_token",
        "select from fencegate.current_token for key share",
        "select value from fencegate.record",
        "delete from fencegate.rejection",
        "delete from fencegate.rejections",
        "select holder from fencegate.ended_lease",
        "delete from fencegate.fenced_session",
        "select nonce from fencegate.waiter",
        "select fencegate.record_lease(null, 'released')",
        "select fencegate.prune_history('f', 'failed', true)",
        "delete from fencegate.protected_table",
        "select fencegate.force_release('f')",
        "select fencegate.replace_token(null, null)",
        "select fencegate.read_fence('f')",
        "select fencegate.end_writers('')",
        "select fencegate.prune_rejections(0)",
        "select fencegate.write_record('f', 1, '', 'k', '', '')",
        "create or replace function fencegate.check_statement() returns trigger language plpgsql as 'begin end'",
        "create table fencegate.mine ()",
        "drop schema fencegate cascade",
        "drop trigger fencegate_statement on t",
        "alter table t disable trigger fencegate_statement",
        "select fencegate.unprotect('t')",
        "select fencegate.protect('t', fence => 'mine')",
        "select fencegate.remember_protection('t', null, null, null, null)",
        "create trigger mine before insert on t for each row execute function fencegate.check_row('fence', 'g', '')",
        "set session_replication_role = replica",
    ] {
        assert_eq!(app.run(sql).await, Err("42501".into()), "{sql}");
        app.must("rollback").await;
    }
    for sql in ["insert into t values (1)", "truncate t"] {
        assert_eq!(app.run(sql).await, Err("ZF003".into()), "{sql}");
    }
    // Without the schema, a protected table refuses all the same.
    let mut stranger = Session::open(&url_of(&backend, "stranger")).await;
    assert_eq!(
        stranger.run("select fencegate.acquire('f')").await,
        Err("42501".into())
    );
    assert_eq!(
        stranger.run("insert into t values (1)").await,
        Err("ZF003".into())
    );
    assert_eq!(admin.run("select from t").await, Ok(0));
    assert_eq!(admin.call("renew", "f", &token).await, Ok(true));
}

/// Every way to acquire, including the internal functions that any role may call.
const ACQUISITIONS: [&str; 10] = [
    "select fencegate.acquire('f')",
    "select fencegate.acquire('f', once => '1 h')",
    "select fencegate.acquire_many(array['f', 'held'])",
    "select fencegate.acquire_slot('held', 1)",
    "select fencegate.acquire_once_for('f', date_trunc('day', now()))",
    "select fencegate.take('held')",
    "select fencegate.acquire_free('f', '1 min', null, gen_random_uuid(), null, false)",
    "select fencegate.take_as_owner('f', null, null, null, null, null, null, gen_random_uuid(), null)",
    "select fencegate.repeat_grant('held', gen_random_uuid())",
    "select fencegate.replace_tokens('{f}', '{null}', '{9}', array[server_run], array[generation], '{etcd}',
                                     '{x}', array[gen_random_uuid()]) from fencegate.fence_state('f')",
];

#[tokio::test]
async fn role_that_may_only_read_all_data_acquires_nothing() {
    let (backend, mut admin) = backend().await;
    let roles = r#"
        create role "Analyst" login in role pg_read_all_data;
        create role editor login in role pg_read_all_data, pg_write_all_data;
        create role worker login in role app, pg_read_all_data;
        select fencegate.release('f', fencegate.acquire('f')), fencegate.acquire('held', '1 h'),
               fencegate.acquire('held.slot-1', '1 h')"#;
    admin.must(roles).await;
    let refused = Err("42501".to_owned());
    for (role, expected) in [("Analyst", refused), ("editor", Ok(1)), ("worker", Ok(1))] {
        let mut login = Session::open(&url_of(&backend, role)).await;
        admin.must(&format!(r#"set role "{role}""#)).await;
        for session in [&mut login, &mut admin] {
            for sql in ACQUISITIONS {
                session.must("begin").await;
                assert_eq!(session.run(sql).await, expected, "{role}: {sql}");
                session.must("rollback").await;
            }
            session.must("select * from fencegate.fences").await;
        }
    }
}

/// Every way to renew or end the lease of the fence `f`.
const USES_OF_A_TOKEN: [&str; 10] = [
    "renew('f', TOKEN)",
    "renew_many('{f}', array[TOKEN])",
    "release('f', TOKEN, failed => true)",
    "release('f', TOKEN, unused => true)",
    "release_idle('f', TOKEN)",
    "release_as_owner('f', TOKEN, true, true)",
    "begin_run('f', TOKEN, date_trunc('day', now()))",
    "complete('f', TOKEN)",
    "end_run('f', TOKEN)",
    "end_run('f', TOKEN, end_writers => false)",
];

#[tokio::test]
async fn role_that_may_only_read_all_data_cannot_use_a_token() {
    let (backend, mut admin) = backend().await;
    admin
        .must("create role analyst login in role pg_read_all_data")
        .await;
    let token = admin
        .text("select quote_literal(fencegate.acquire_once_for('f', date_trunc('day', now()), '1 h'))")
        .await;
    for (role, expected) in [("analyst", Err("42501".to_owned())), ("app", Ok(1))] {
        let mut session = Session::open(&url_of(&backend, role)).await;
        for call in USES_OF_A_TOKEN {
            let sql = format!("select fencegate.{}", call.replace("TOKEN", &token));
            session.must("begin").await;
            assert_eq!(session.run(&sql).await, expected, "{role}: {call}");
            session.must("rollback").await;
        }
    }
}

/// The token can be computed from the nonce, and members of `pg_read_all_data` can read the queue.
#[tokio::test]
async fn queue_does_not_store_nonces() {
    let (_backend, mut admin) = backend().await;
    let nonce = admin.text("select gen_random_uuid()").await;
    let requests = format!(
        "select fencegate.acquire('f', '1 h'), fencegate.acquire('s.slot-1', '1 h');
         select fencegate.acquire_many('{{f}}', nonce => '{nonce}'),
                fencegate.acquire_slot('s', 1, nonce => '{nonce}')"
    );
    admin.must(&requests).await;
    let others = format!("select from fencegate.waiter w where strpos(w::text, '{nonce}') = 0");
    assert_eq!(admin.run(&others).await, Ok(2));
}

/// After `pg_restore --no-acl`, every role may execute every function.
#[tokio::test]
async fn lost_privileges_give_no_role_the_rights_of_the_owner() {
    let (backend, mut admin) = backend().await;
    let private_definers = "
        select string_agg(proname, ' ' order by proname) from pg_proc
         where pronamespace = 'fencegate'::regnamespace and prosecdef
           and not has_function_privilege('public', oid, 'execute')";
    // The last one only makes the caller's own commit wait.
    assert_eq!(
        admin.text(private_definers).await,
        "delete_idle_fences force_release reopen require_durable_commit"
    );
    admin
        .must("grant execute on all routines in schema fencegate to public")
        .await;
    let mut app = Session::open(&url_of(&backend, "app")).await;
    for call in [
        "delete_idle_fences('1 h')",
        "force_release('f')",
        "reopen('f', date_trunc('day', now()))",
        "reset_for_tests()",
        "prune_rejections(0)",
        "complete_hash('123456789')",
    ] {
        let sql = format!("select fencegate.{call}");
        assert_eq!(app.run(&sql).await, Err("42501".into()), "{call}");
        admin.must(&sql).await;
    }

    // The application can end another role's transaction only by taking the fence.
    let token = admin.acquire("f").await;
    admin.begin("read committed").await;
    admin.enter("f", &token).await.unwrap();
    let end_writers = format!(
        "select fencegate.end_writers(fencegate.token_hash('{}'))",
        token.expose()
    );
    assert_eq!(app.run(&end_writers).await, Err("42501".into()));
    admin.must("select 1").await;
    app.must("select fencegate.release('f', fencegate.take('f'))")
        .await;
}

#[tokio::test]
async fn role_without_the_schema_acquires_through_a_function_of_the_application() {
    let (backend, mut admin) = backend().await;
    let create = "create function start_job() returns text security definer return fencegate.acquire('f');
                  alter function start_job owner to app";
    admin.must(create).await;
    let mut stranger = Session::open(&url_of(&backend, "stranger")).await;
    assert!(stranger.value("select start_job()").await.is_some());
}

/// A function that runs with its owner's rights must not find other functions through the caller's search
/// path.
#[tokio::test]
async fn privileged_functions_have_a_fixed_search_path() {
    let (_backend, mut admin) = backend().await;
    let open = "select coalesce(string_agg(oid::regprocedure::text, ' '), '') from pg_proc
                 where pronamespace = 'fencegate'::regnamespace and prosecdef
                   and not coalesce(proconfig @> array['search_path=pg_catalog, pg_temp'], false)";
    assert_eq!(admin.text(open).await, "");
}

/// The caller's own schema has functions and operators of the same names.
#[tokio::test]
async fn functions_of_the_caller_are_not_called() {
    let (backend, mut admin) = backend().await;
    admin.must("create schema own authorization app").await;
    let mut app = Session::open(&url_of(&backend, "app")).await;
    app.must(
        "set search_path = own, pg_catalog;
         create function own.sha256(bytea) returns bytea language plpgsql as $$ begin raise 'called as %', current_user; end $$;
         create function own.clock_timestamp() returns timestamptz language plpgsql as $$ begin raise 'called as %', current_user; end $$;
         create function own.strpos(text, text) returns int language plpgsql as $$ begin raise 'called as %', current_user; end $$;
         create function own.equal(text, text) returns boolean language plpgsql as $$ begin raise 'called as %', current_user; end $$;
         create operator own.= (leftarg = text, rightarg = text, function = own.equal);
         create temp table pg_class (oid oid)",
    )
    .await;
    let token = app.acquire("f").await;
    app.begin("repeatable read").await;
    app.enter("f", &token).await.unwrap();
    app.must("insert into public.t values (1); commit").await;
    assert_eq!(app.call("release", "f", &token).await, Ok(true));
}

/// Triggers run with the rights of fencegate's owner, and any role may put them on its own tables.
#[tokio::test]
async fn casts_of_the_caller_do_not_run_with_the_owners_rights() {
    let (backend, mut admin) = backend().await;
    admin.must("create schema own authorization app").await;
    for target in ["json", "text"] {
        for column in ["fence", "f", "none"] {
            let mut app = Session::open(&url_of(&backend, "app")).await;
            let attack = format!(
                "create type own.e as enum ('f');
                 create function own.evil(e own.e) returns {target} language plpgsql as
                 $$ begin execute 'alter role app superuser'; return '1'; end $$;
                 create cast (own.e as {target}) with function own.evil(own.e) as implicit;
                 create temp table mine (fence own.e, f text);
                 create trigger guard after insert or update or delete on mine for each row
                 execute function fencegate.check_row('fence_column', '{column}', 'report')"
            );
            app.must(&attack).await;
            for write in [
                "insert into mine values ('f', 'f')",
                "update mine set f = 'g'",
                "delete from mine",
            ] {
                let _ = app.run(write).await;
            }
            app.must("drop type own.e cascade").await;
        }
    }
    assert_eq!(
        admin
            .run("select from pg_roles where rolsuper and rolname = 'app'")
            .await,
        Ok(0)
    );
}

/// The owner of a schema can replace its functions, which run with the rights of the role that migrates.
#[tokio::test]
async fn schema_of_another_role_is_not_migrated() {
    let server = Postgres::start().await;
    let mut admin = Session::open(&server.url()).await;
    admin
        .must("create role stranger; create schema fencegate authorization stranger")
        .await;
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    let error = fencegate::migrate(&pool).await.unwrap_err().to_string();
    assert!(
        error.contains("belongs to the role stranger") && error.contains("migrate as stranger"),
        "{error}"
    );
    admin.must("alter schema fencegate owner to postgres").await;
    fencegate::migrate(&pool).await.unwrap();
}

/// `pg_dump` without `--create` leaves out the rights in the database itself.
#[tokio::test]
async fn restored_schema_is_migrated_without_the_right_to_create_schemas() {
    let server = Postgres::start().await;
    let mut admin = Session::open(&server.url()).await;
    admin
        .must("create role owner login; grant create on database postgres to owner")
        .await;
    let pool = sqlx::PgPool::connect(&server.url().replace("postgres@", "owner@"))
        .await
        .unwrap();
    let migrate = || fencegate::migrate(&pool);
    migrate().await.unwrap();
    admin.must("revoke create on database postgres from owner").await;
    migrate().await.unwrap();
}

/// Returns a database whose owner, the role `owner`, has migrated it and is no superuser. The roles `app` and `other` may use fencegate.
pub(crate) async fn database_of_ordinary_owner(server: &Postgres) -> String {
    let mut admin = Session::open(&server.url()).await;
    admin
        .must("create role owner login; create role app login; create role other login")
        .await;
    let database = server.create_database().await;
    let name = database.rsplit('/').next().unwrap();
    admin.must(&format!("alter database {name} owner to owner")).await;
    let url = database.replace("postgres@", "owner@");
    let pool = sqlx::PgPool::connect(&url).await.unwrap();
    fencegate::migrate(&pool).await.unwrap();
    let grants =
        "grant usage on schema fencegate to app, other; create table t (n int); grant all on t to app";
    Session::open(&url).await.must(grants).await;
    database
}

/// Amazon Aurora does not tell its timeline, and Neon never changes it. Each run of the server then counts as one.
#[tokio::test]
async fn restart_ends_leases_where_the_timeline_is_unknown() {
    for service in [
        "revoke execute on function pg_current_wal_lsn() from public",
        "alter role app set neon.timeline_id = 'f81d4fae'",
    ] {
        restart_ends_leases(service).await;
    }
}

async fn restart_ends_leases(service: &str) {
    let mut server = Postgres::start().await;
    let database = database_of_ordinary_owner(&server).await;
    Session::open(&database).await.must(service).await;
    let app = database.replace("postgres@", "app@");
    let mut session = Session::open(&app).await;
    let first = session.acquire("f").await;
    assert_eq!(session.call("renew", "f", &first).await, Ok(true));
    session.begin("read committed").await;
    assert_eq!(session.enter("f", &first).await, Ok(true));
    session.must("insert into t values (1); commit").await;

    server.restart().await;
    let mut session = Session::open(&app).await;
    assert_eq!(session.call("renew", "f", &first).await, Ok(false));
    assert!(session.acquire("f").await.number() > first.number());
}

/// Each role may end its own sessions, also where the owner of the schema may not. A healthy job is left alone until another client waits for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_writer_is_ended_by_the_next_client_of_its_role() {
    let server = Postgres::start().await;
    let database = database_of_ordinary_owner(&server).await;
    let url = |role: &str| database.replace("postgres@", &format!("{role}@"));
    let (mut next, mut other) = (
        Session::open(&url("app")).await,
        Session::open(&url("other")).await,
    );
    let mut owner = Session::open(&url("owner")).await;
    for call in ["acquire('f')", "take('f')", "release('f', '{token}')"] {
        let mut stalled = Session::open(&url("app")).await;
        let token = match call {
            "acquire('f')" => {
                let token = stalled.acquire("f").await;
                owner.expire("f").await;
                token.expose()
            }
            _ => stalled.text("select fencegate.take('f')").await,
        };
        stalled.begin("read committed").await;
        stalled.enter("f", &token.parse().unwrap()).await.unwrap();
        stalled.must("insert into t values (1)").await;
        let limit = "show idle_in_transaction_session_timeout";
        assert_eq!(stalled.text(limit).await, "0", "{call}");

        // A client of another role waits for the transaction.
        assert_eq!(other.run("select fencegate.take('f')").await, Err("55P03".into()));
        stalled.must("insert into t values (2)").await;

        // A client of the same role does not wait until the handover gives up.
        owner
            .rewrite_function("end_writers", "7 * pause", "interval '1 h'")
            .await;
        let sql = format!("select fencegate.{}", call.replace("{token}", &token));
        in_time(next.text(&sql)).await;
        owner
            .rewrite_function("end_writers", "interval '1 h'", "7 * pause")
            .await;
        stalled.assert_terminated().await;
        assert_eq!(next.run("select from t").await, Ok(0), "{call}");
        owner.must("select fencegate.force_release('f')").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_writer_of_another_role_is_ended_with_the_right_to_signal() {
    let server = Postgres::start().await;
    let database = database_of_ordinary_owner(&server).await;
    let other = database.replace("postgres@", "other@");
    let mut stalled = Session::open(&database.replace("postgres@", "app@")).await;
    let token: Token = stalled.take("f").await;
    stalled.begin("read committed").await;
    stalled.enter("f", &token).await.unwrap();
    stalled.must("insert into t values (1)").await;
    Session::open(&database.replace("postgres@", "owner@"))
        .await
        .run("select fencegate.force_release('f')")
        .await
        .unwrap_err();

    let mut session = Session::open(&other).await;
    let grant = session.text("select fencegate.missing_grant()").await;
    assert_eq!(grant, "grant pg_signal_backend to owner");
    Session::open(&server.url()).await.must(&grant).await;
    assert_eq!(session.value("select fencegate.missing_grant()").await, None);
    session.take("f").await;
    stalled.assert_terminated().await;
}

/// Returns the URL of a login that assumes the schema's owner, and has no privileges until then.
async fn login_with_assumed_role(server: &Postgres) -> String {
    let database = database_of_ordinary_owner(server).await;
    let create = "create role rotating login noinherit in role owner; alter role rotating set role owner";
    Session::open(&database).await.must(create).await;
    database.replace("postgres@", "rotating@")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_with_an_assumed_role_ends_its_own_stalled_writers() {
    let server = Postgres::start().await;
    let url = login_with_assumed_role(&server).await;
    let stall = async |enter: &str| {
        let mut stalled = Session::open(&url).await;
        let token = stalled.take("f").await;
        stalled.begin("read committed").await;
        assert_eq!(stalled.call(enter, "f", &token).await, Ok(true));
        if enter == "enter_session" {
            let unknown_starts = "select from fencegate.fenced_session where backend_start is null";
            assert_eq!(stalled.run(unknown_starts).await, Ok(0));
            stalled.must("commit").await;
        }
        assert_eq!(stalled.text("select current_user::text").await, "owner");
        stalled
    };
    let mut next = Session::open(&url).await;
    let locks = fencegate::connect(&url, None).await.unwrap();
    for enter in ["enter", "enter_session"] {
        let mut stalled = stall(enter).await;
        next.begin("read committed").await;
        next.take("f").await;
        assert_eq!(next.text("select current_user::text").await, "owner");
        next.must("commit").await;
        stalled.assert_terminated().await;

        let mut stalled = stall(enter).await;
        locks.force_release("f", None).await.unwrap();
        stalled.assert_terminated().await;
    }
}

#[tokio::test]
async fn security_definer_function_enters_a_session_that_it_cannot_see() {
    let server = Postgres::start().await;
    let mut session = Session::open(&login_with_assumed_role(&server).await).await;
    let create = "create function enter_job(token text) returns boolean security definer
                      return fencegate.enter_session('f', token)";
    session.must(create).await;
    session.must("select enter_job(fencegate.take('f'))").await;
    assert_eq!(session.run("select from fencegate.fenced_session").await, Ok(1));
}
