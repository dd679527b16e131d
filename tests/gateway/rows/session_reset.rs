//! A request leaves nothing in its session for the next tenant, and removes nothing that was there before.

use std::sync::Arc;

use fencegate_gateway::http::Config;
use serde_json::{Value, json};
use testkit::{Backend, PgBouncer, Session, gateway::HttpClient};

use super::serve;

/// `probe` describes its session. `litter` changes all of that, and its deferred trigger needs the changes.
const FUNCTIONS: &str = "
    create table note (text text);
    create table seen (tenant text, amount int);
    create function probe(tenant text) returns jsonb language sql as $$
        select jsonb_build_object(
            'process', pg_backend_pid(), 'user', current_user, 'table', to_regclass('pg_temp.report'),
            'cursors', array(select name from pg_cursors where is_holdable), 'text', 'Gr' || chr(246) || 'n',
            'tenant', coalesce(current_setting('app.tenant', true), ''),
            'region', coalesce(current_setting('app.region', true), ''),
            'others', concat(current_setting('app.zone', true), current_setting('app.grö', true)),
            'settings', (select jsonb_object_agg(name, setting) from pg_settings
                          where name !~ '^plpgsql')) $$;
    create function \"Set Tenant\"(tenant text) returns text return set_config('app.tenant', tenant, false);
    create function litter(tenant text) returns void language plpgsql as $$ begin
        perform \"Set Tenant\"(tenant);
        perform set_config($name$app.grö$name$, tenant, false);
        set app.\"Zone\" = 'tokyo';
        create temporary table report on commit drop as select 777 as amount;
        execute 'declare amounts cursor with hold for table report';
        insert into note values ('late');
        set app.region = 'tokyo';
        set search_path = tokyo, public;
        set timezone = 'Asia/Tokyo';
        set statement_timeout = '3h';
        set application_name = 'tokyo';
        set synchronous_commit = off;
        set role tokyo;
    end $$;
    create function late() returns trigger language plpgsql as $$ begin
        insert into seen select current_setting('app.tenant'), amount from report;
        return null;
    end $$;
    create constraint trigger late after insert on note initially deferred
        for each row execute function late();
    create function tidy(tenant text) returns void language plpgsql as 'begin reset all; end';";

const ROLES: &str = "
    create role owner superuser; create role tokyo in role pg_read_all_data, pg_write_all_data;
    create role gateway login noinherit in role owner, tokyo";

fn config(functions: &[&str]) -> Config {
    let function = |name| Arc::new(format!("{name}:fence-argument=tenant").parse().unwrap());
    let mut config = Config::default();
    config.functions = functions.iter().map(function).collect();
    config
}

async fn gateway(url: &str, functions: &[&str]) -> HttpClient {
    serve(url, &[], config(functions)).await
}

async fn call(client: &HttpClient, tenant: &str, token: &str, function: &str, status: u16) -> Value {
    let request = client.request("POST", &format!("/v1/fences/{tenant}/functions/{function}"));
    let response = request.token(token).await.expect(status);
    if status == 204 {
        Value::Null
    } else {
        response.json()
    }
}

/// Checks that London finds the same session before and after Tokyo's call, and returns its description.
async fn assert_call_leaves_no_trace(url: &str, sql: &mut Session) -> Value {
    let client = gateway(url, &["probe", "litter", "tidy"]).await;
    let tokyo = client.acquire_for("tokyo", "1h").await;
    let london = client.acquire_for("london", "1h").await;
    let before = call(&client, "london", &london, "probe", 200).await;
    call(&client, "tokyo", &tokyo, "litter", 204).await;
    assert_eq!(call(&client, "london", &london, "probe", 200).await, before);
    assert_eq!(sql.text("select seen::text from seen").await, "(tokyo,777)");
    let mut other_client = Session::open(url).await;
    assert_eq!(other_client.text("show synchronous_commit").await, "on");
    call(&client, "tokyo", &tokyo, "tidy", 204).await;
    before
}

#[tokio::test]
async fn direct_session_keeps_its_role_and_the_settings_of_the_gateway() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let settings = "alter role gateway set role = owner; alter role gateway set timezone = 'America/Lima'";
    sql.must(&format!("{FUNCTIONS} {ROLES}; {settings}")).await;
    let session = assert_call_leaves_no_trace(&backend.url.replace("postgres@", "gateway@"), &mut sql).await;
    assert_eq!(session["user"], "owner");
    assert_eq!(session["settings"]["TimeZone"], "America/Lima");
    assert_eq!(session["settings"]["application_name"], "fencegate");
}

#[tokio::test]
async fn pooled_session_keeps_its_encoding_and_the_settings_of_connect_query() {
    let backend = Backend::postgres().await;
    let server = backend.postgres.as_ref().unwrap();
    let mut admin = backend.session().await;
    admin.must(ROLES).await;
    admin
        .must("create database app template template0 locale 'C' encoding 'LATIN1'")
        .await;
    let mut sql = Session::open(&server.url_of("app")).await;
    sql.must(include_str!("../../../sql/schema.sql")).await;
    sql.must(FUNCTIONS).await;
    let startup = "user=gateway dbname=app \
        connect_query='set role owner; set statement_timeout = 777777; set app.region = europe'";
    let pooler = PgBouncer::start_with_startup(server, 1, startup).await;
    let session = assert_call_leaves_no_trace(&pooler.url(), &mut sql).await;
    let kept = json!([session["user"], session["region"], session["text"]]);
    assert_eq!(kept, json!(["owner", "europe", "Grön"]));
    assert_eq!(session["settings"]["statement_timeout"], "777777");
}

#[tokio::test]
async fn pooled_session_keeps_a_custom_setting_that_a_function_reads() {
    let backend = Backend::postgres().await;
    let indirect = "
        create function setting(name text) returns text return current_setting(name, true);
        create function place() returns text return setting('app.city');
        create function address(tenant text) returns text language plpgsql
            as $$ begin return setting('app.street') || place(); end $$";
    let mut sql = backend.session().await;
    sql.must(&format!("{FUNCTIONS}; {indirect}")).await;
    let startup = "connect_query='set app.region = europe; set app.street = main; set app.city = town'";
    let pooler = PgBouncer::start_with_startup(backend.postgres.as_ref().unwrap(), 1, startup).await;
    let client = gateway(&pooler.url(), &["probe", "address"]).await;
    let token = client.acquire_for("london", "1h").await;
    for _ in 0..2 {
        assert_eq!(
            call(&client, "london", &token, "probe", 200).await["region"],
            "europe"
        );
        assert_eq!(call(&client, "london", &token, "address", 200).await, "maintown");
    }
}

/// PgBouncer 1.26 sends these statements when a session passes to a client with another search path.
#[tokio::test]
async fn pooled_session_keeps_the_search_path_of_its_present_client() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "
        create table payment (); create schema staging create table payment ();
        create function pay(tenant text) returns void language plpgsql
            as 'begin insert into payment default values; set search_path = nowhere; end'";
    sql.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    let client = gateway(&pooler.url(), &["pay"]).await;
    let token = client.acquire_for("london", "1h").await;
    let mut other_client = Session::open(&pooler.url()).await;
    for path in ["default", "staging, public", "public", "staging, public"] {
        other_client.must(&format!("set search_path = {path}")).await;
        for _ in 0..2 {
            call(&client, "london", &token, "pay", 204).await;
        }
    }
    assert_eq!(sql.must("table public.payment").await, 4);
    assert_eq!(sql.must("table staging.payment").await, 4);
}

/// The trigger needs the call's setting, and its own foreign key must still be deferred.
#[tokio::test]
async fn deferred_trigger_runs_as_it_does_in_psql() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "
        create table parent (name text primary key);
        create table child (name text references parent initially deferred);
        create table event ();
        create function adopt() returns trigger language plpgsql as $$ begin
            insert into child values (current_setting('app.tenant'));
            insert into parent values (current_setting('app.tenant'));
            return null;
        end $$;
        create constraint trigger adopt after insert on event initially deferred
            for each row execute function adopt();
        create function announce(tenant text) returns void language sql
            as $$ select set_config('app.tenant', tenant, true); insert into event default values $$";
    sql.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["announce"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        call(&client, tenant, &token, "announce", 204).await;
    }
    let children = "select string_agg(name, ' ' order by name) from child";
    assert_eq!(sql.text(children).await, "direct pooled");
}

/// PL/pgSQL remembers the row type of the table, and a new table of the same name has another one.
#[tokio::test]
async fn function_that_uses_the_row_type_of_its_temporary_table_can_be_called_again() {
    let backend = Backend::postgres().await;
    let create = "
        create function stage(tenant text) returns jsonb language plpgsql as $$
        declare staged record;
        begin
            create temporary table if not exists staging (name text) on commit delete rows;
            staged := jsonb_populate_record(null::staging, jsonb_build_object('name', tenant));
            insert into staging select staged.*;
            return (select to_jsonb(array_agg(staging)) from staging);
        end $$";
    backend.session().await.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["stage"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        for _ in 0..3 {
            assert_eq!(
                call(&client, tenant, &token, "stage", 200).await,
                json!([{"name": tenant}])
            );
        }
    }
}

#[tokio::test]
async fn temporary_table_closes_its_session() {
    let backend = Backend::postgres().await;
    let create = "create function keep(tenant text) returns int language plpgsql as $$ begin
                      create temporary table report ();
                      return pg_backend_pid();
                  end $$";
    backend.session().await.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["keep"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        let first = call(&client, tenant, &token, "keep", 200).await;
        let second = call(&client, tenant, &token, "keep", 200).await;
        assert_ne!(first, second);
    }
}

#[tokio::test]
async fn request_keeps_its_result_and_its_session_is_closed_if_the_reset_fails() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "
        create table visit (tenant text, process int default pg_backend_pid());
        create function visit(tenant text) returns void language plpgsql as $$ begin
            insert into visit values (tenant);
            perform pg_advisory_lock(42), set_config('app.tenant', tenant, false);
        end $$;
        create function fail(tenant text) returns void language plpgsql
            as $$ begin perform visit(tenant); raise 'closed'; end $$";
    sql.must(create).await;
    sql.rewrite_function(
        "reset_session",
        "perform pg_catalog.pg_advisory_unlock_all()",
        "perform 1 / 0",
    )
    .await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["visit", "fail"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        for (function, status) in [("visit", 204), ("fail", 409), ("visit", 204)] {
            call(&client, tenant, &token, function, status).await;
            sql.until("select count(*) = 0 from pg_locks where objid = 42")
                .await;
        }
    }
    assert_eq!(sql.text("select count(distinct process) from visit").await, "4");
}

/// Each request of Tokyo's runs `remember` in another way. `seen` has what the next insert finds.
const WAYS_TO_RUN_CODE: &str = "
    create extension pg_trgm;
    create function remember(tenant text) returns text language plpgsql as $$ begin
        perform pg_advisory_lock(42), set_limit(0.9);
        return set_config('app.' || 'tenant', tenant, false);
    end $$;
    create table seen (tenant text, id serial primary key,
                       found text default concat(current_setting('app.tenant', true), show_limit()));
    create function dynamic() returns trigger language plpgsql
        as $$ begin execute format('select %I($1)', tg_argv[0]) using new.tenant; return new; end $$;
    create table by_trigger (tenant text primary key);
    create trigger t before insert on by_trigger for each row execute function dynamic('remember');
    create table by_default (tenant text primary key, note text default set_config('app.tenant', 'x', false));
    create domain name_of_tenant as text check (remember(value) is not null);
    create table by_domain (tenant text primary key, note name_of_tenant default 'x');
    create view by_read as select 'tokyo' as tenant, remember('tokyo');
    create function by_body(tenant text) returns text begin atomic select remember(tenant); end;
    create function by_failure(tenant text) returns void language plpgsql
        as $$ begin perform remember(tenant); raise 'closed'; end $$";

#[tokio::test]
async fn request_leaves_nothing_whichever_code_it_runs() {
    for is_pooled in [false, true] {
        let backend = Backend::postgres().await;
        let mut sql = backend.session().await;
        sql.must(WAYS_TO_RUN_CODE).await;
        let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
        let url = if is_pooled {
            pooler.url()
        } else {
            backend.url.clone()
        };
        let tables = [
            "seen",
            "by_trigger",
            "by_default",
            "by_domain",
            "by_read:key=tenant",
        ];
        let tables = tables.map(|table| format!("{table}:fence-column=tenant"));
        let client = serve(
            &url,
            &tables.each_ref().map(String::as_str),
            config(&["by_body", "by_failure"]),
        )
        .await;
        let tokyo = client.acquire_for("tokyo", "1h").await;
        let london = client.acquire_for("london", "1h").await;
        for request in [
            "POST tokyo/tables/by_trigger | token: $tokyo | {} -> 201",
            "POST tokyo/tables/by_trigger | token: $tokyo | idempotency-key: k | [{}] -> 409 row-refused",
            "POST tokyo/tables/by_default | token: $tokyo | {} -> 201",
            "POST tokyo/tables/by_domain | token: $tokyo | {} -> 201",
            "GET tokyo/tables/by_read -> 200",
            "GET tokyo/tables/by_read/tokyo | token: $tokyo -> 200",
            "POST tokyo/functions/by_body | token: $tokyo -> 200",
            "POST tokyo/functions/by_failure | token: $tokyo -> 409 row-refused",
        ] {
            client.exchange([("tokyo", &tokyo)], request).await;
            // A read is reset after its response.
            sql.until("select count(*) = 0 from pg_locks where objid = 42")
                .await;
            let next = r#"POST london/tables/seen | token: $london | prefer: return=representation | {}
                          -> 201 | {"found": "0.3"}"#;
            client.exchange([("london", &london)], next).await;
        }
    }
}

/// PL/pgSQL remembers the array type of the table that the failed call has rolled back.
#[tokio::test]
async fn function_with_a_temporary_table_works_after_a_failed_call() {
    let backend = Backend::postgres().await;
    let create = "
        set check_function_bodies = off;
        create function lines() returns int language plpgsql as $$
            declare lines report[] := array(select r from report r);
            begin return cardinality(lines); end $$;
        create function report(tenant text, is_valid bool) returns int language plpgsql as $$ begin
            create temporary table report as select 1 as amount;
            if lines() = 1 and not is_valid then raise 'invalid'; end if;
            return lines();
        end $$";
    backend.session().await.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["report"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        let requests = r#"
            POST $tenant/functions/report | token: $t | {"is_valid": false} -> 409 row-refused
            POST $tenant/functions/report | token: $t | {"is_valid": true} -> 200
            POST $tenant/functions/report | token: $t | idempotency-key: k | {"is_valid": false} -> 409 row-refused
            POST $tenant/functions/report | token: $t | idempotency-key: k | {"is_valid": true} -> 200
        "#;
        client
            .exchange([("t", &token), ("tenant", tenant)], requests)
            .await;
    }
}

#[tokio::test]
async fn read_commits_what_its_view_writes() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "create table access (id serial);
                  create function log_access() returns int language sql
                      as 'insert into access default values returning id';
                  create view secret as select log_access() as id";
    sql.must(create).await;
    let client = serve(&backend.url, &["secret:key=id:fence=billing"], Config::default()).await;
    client.exchange([], "GET billing/tables/secret -> 200").await;
    assert_eq!(sql.must("table access").await, 1);

    let fail_commits = "create table known (id int primary key);
                        alter table access add foreign key (id) references known initially deferred not valid";
    sql.must(fail_commits).await;
    let requests = "GET billing/tables/(secret|secret/3) -> 409 row-refused";
    client.exchange([], requests).await;
}

#[tokio::test]
async fn trigger_leaves_nothing_for_the_next_tenant() {
    const CHANGES: [&str; 5] = [
        "perform remember(new.tenant)",
        "set app.tenant = 'secret'",
        "set work_mem = '77MB'",
        "create temp table if not exists staged as select new.tenant",
        "execute 'declare open_rows cursor with hold for select 1'",
    ];
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(
        "create function remember(tenant text) returns text return set_config('app.tenant', tenant, false)",
    )
    .await;
    let mut tables = Vec::new();
    for (index, change) in CHANGES.iter().enumerate() {
        let create = format!(
            "create table t{index} (id text primary key, tenant text, found text);
             create function litter{index}() returns trigger language plpgsql as $$ begin
                 new.found := concat(current_setting('app.tenant', true), to_regclass('staged'),
                                     nullif(current_setting('work_mem'), '4MB'),
                                     (select min(name) from pg_cursors where is_holdable));
                 {change};
                 return new;
             end $$;
             create trigger litter before insert on t{index} for each row execute function litter{index}()"
        );
        sql.must(&create).await;
        tables.push(format!("t{index}:fence-column=tenant"));
    }
    let tables = Vec::from_iter(tables.iter().map(String::as_str));
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    for (route, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = serve(url, &tables, Config::default()).await;
        for (index, change) in CHANGES.iter().enumerate() {
            for tenant in ["tokyo", "london"].map(|city| format!("{city}-{route}-{index}")) {
                let token = client.acquire_for(&tenant, "1h").await;
                let request = client.request("POST", &format!("/v1/fences/{tenant}/tables/t{index}"));
                request
                    .token(&token)
                    .body(json!({"id": tenant}).to_string())
                    .await
                    .expect(201);
            }
            let found = format!("select string_agg(found, '') from t{index}");
            assert_eq!(sql.text(&found).await, "", "{route}: {change}");
        }
    }
}

#[tokio::test]
async fn trigger_of_another_table_leaves_nothing_for_the_next_tenant() {
    // How a delete of a row in `served` reaches the table `other`.
    const PATHS: [&str; 4] = [
        "create table middle (id text primary key references served on delete cascade);
         alter table other add foreign key (id) references middle on delete set null;
         insert into middle select id from served",
        "create function audit() returns trigger language plpgsql as $$ begin
             DELETE FROM ONLY public.Other WHERE id = old.id;
             return old;
         end $$;
         create trigger audit before delete on served for each row execute function audit()",
        "create view \"Other View\" as table other;
         create function forget(key text) returns void language sql
             as $$ update \"Other View\" set id = null where id = key $$;
         create function audit() returns trigger language plpgsql as $$ begin
             perform forget(old.id);
             return old;
         end $$;
         create trigger audit before delete on served for each row execute function audit()",
        "create table parent (id text references served on delete cascade) partition by list (id);
         alter table parent attach partition other default",
    ];
    for path in PATHS {
        let backend = Backend::postgres().await;
        let mut sql = backend.session().await;
        let create = format!(
            "create table served (id text primary key, tenant text);
             create table other (id text);
             create table seen (secret text);
             create function litter() returns trigger language plpgsql as $$ begin
                 insert into seen values (coalesce(current_setting('app.secret', true), ''));
                 set app.secret = 'of another tenant';
                 return null;
             end $$;
             create trigger litter after update or delete on other for each row execute function litter();
             insert into served select id, id from unnest('{{a, b, c, d}}'::text[]) id;
             {path};
             insert into other select id from served"
        );
        sql.must(&create).await;
        let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
        for (url, tenants) in [(&backend.url, ["a", "b"]), (&pooler.url(), ["c", "d"])] {
            let client = serve(url, &["served:fence-column=tenant"], Config::default()).await;
            for tenant in tenants {
                let token = client.acquire_for(tenant, "1h").await;
                let row = format!("/v1/fences/{tenant}/tables/served/{tenant}");
                client.request("DELETE", &row).token(&token).await.expect(204);
            }
        }
        let seen = "select count(*) || string_agg(secret, '') from seen";
        assert_eq!(sql.text(seen).await, "4", "{path}");
    }
}

#[tokio::test]
async fn function_of_a_table_leaves_nothing_for_the_next_tenant() {
    const CALLERS: [&str; 3] = [
        "alter table served add note text default remember()",
        "alter table served add check (remember() is not null)",
        "create function store() returns trigger language plpgsql as $$ begin
             perform set_config(tg_argv[1], new.tenant, false);
             return new;
         end $$;
         create trigger store before insert on served for each row execute function store(1, 'app.secret')",
    ];
    for caller in CALLERS {
        let backend = Backend::postgres().await;
        let mut sql = backend.session().await;
        let create = format!(
            "create function remember() returns text return set_config('app.secret', 'left over', false);
             create table served (id text primary key, tenant text,
                                  secret text default coalesce(current_setting('app.secret', true), ''));
             {caller}"
        );
        sql.must(&create).await;
        let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
        for (url, tenants) in [(&backend.url, ["a", "b"]), (&pooler.url(), ["c", "d"])] {
            let client = serve(url, &["served:fence-column=tenant"], Config::default()).await;
            for tenant in tenants {
                let token = client.acquire_for(tenant, "1h").await;
                let request = client.request("POST", &format!("/v1/fences/{tenant}/tables/served"));
                let row = json!({"id": tenant}).to_string();
                request.token(&token).body(row).await.expect(201);
            }
        }
        let secrets = "select count(*) || string_agg(secret, '') from served";
        assert_eq!(sql.text(secrets).await, "4", "{caller}");
    }
}

/// A commit waits for a standby only at the level `on` or above, and this standby does not exist.
#[tokio::test]
async fn commit_is_durable_after_the_reset() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "
        alter database postgres set synchronous_commit = off; set synchronous_commit = off;
        create function idle(tenant text) returns int return 1";
    sql.must(create).await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 4).await;
    for (tenant, url) in [("direct", &backend.url), ("pooled", &pooler.url())] {
        let client = gateway(url, &["idle"]).await;
        let token = client.acquire_for(tenant, "1h").await;
        set_standby(&mut sql, "absent").await;
        let request = client.request("POST", &format!("/v1/fences/{tenant}/functions/idle"));
        let response = tokio::spawn(request.token(&token).into_future());
        let waits = "select count(*) > 0 from pg_stat_activity
                      where wait_event = 'SyncRep' and query like '%reset_session%'";
        sql.until(waits).await;
        set_standby(&mut sql, "").await;
        response.await.unwrap().expect(200);
    }
}

async fn set_standby(sql: &mut Session, name: &str) {
    sql.must(&format!("alter system set synchronous_standby_names = '{name}'"))
        .await;
    sql.must("select pg_reload_conf()").await;
    sql.until(&format!(
        "select current_setting('synchronous_standby_names') = '{name}'"
    ))
    .await;
}
