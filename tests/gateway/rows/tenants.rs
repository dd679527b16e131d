//! Policies, triggers and functions see the fence and the client of each request.

use serde_json::json;
use testkit::{
    Backend, PgBouncer,
    gateway::{ClientsFile, Program},
};

use super::ServedTables;

/// The trigger changes the row after the statement, so the gateway has to read it again for its version.
const BILLING: &str = "
    create table invoice (tenant_id int, id int, amount int, changes int default 0, primary key (tenant_id, id));
    insert into invoice values (7, 1, 10), (8, 1, 20);
    alter table invoice enable row level security;
    create policy own on invoice using (tenant_id = nullif(current_setting('app.tenant_id', true), '')::int);
    create table audit (number serial, entry text);
    create function audit() returns trigger language plpgsql as $$ begin
        insert into audit (entry) values (concat_ws(' ', tg_name, current_setting('fencegate.client'),
            current_setting('fencegate.fence'), nullif(current_setting('app.tenant_id', true), '')));
        return null;
    end $$;
    create function count_change() returns trigger language plpgsql as $$ begin
        update invoice set changes = changes + 1 where id = new.id;
        return null;
    end $$;
    create trigger count after update of amount on invoice for each row execute function count_change();
    create trigger invoice after insert or update of amount on invoice for each row execute function audit();
    create table note (id int primary key);
    create trigger note after insert on note for each row execute function audit();
    create constraint trigger late after insert on note initially deferred
        for each row execute function audit();
    create function total(tenant_id int) returns bigint language sql as 'select sum(amount) from invoice';
    create role gateway login; grant usage on schema fencegate to gateway;
    grant all on all tables in schema fencegate, public to gateway;
    grant all on all sequences in schema fencegate, public to gateway;
    grant execute on all routines in schema fencegate to gateway";

const SERVE: [&str; 5] = [
    "serve",
    "--listen=127.0.0.1:0",
    "--fence-setting=app.tenant_id",
    "--table=invoice:fence-column=tenant_id:fence-prefix=tenant:,note:fence=notes",
    "--function=total:fence-argument=tenant_id:fence-prefix=tenant:",
];

#[tokio::test]
async fn policy_and_triggers_see_the_fence_of_each_operation() {
    for is_pooled in [false, true] {
        let backend = Backend::postgres().await;
        let mut sql = backend.session().await;
        sql.must(BILLING).await;
        let pooler =
            PgBouncer::start_with_startup(backend.postgres.as_ref().unwrap(), 2, "user=gateway").await;
        let url = if is_pooled {
            pooler.url()
        } else {
            backend.url.replace("postgres@", "gateway@")
        };
        let clients = ClientsFile::new([("O'Brien\\ö", json!({"*": ["lease", "read", "write"]}))]);
        let program = Program::new();
        let mut command = program.command(&SERVE);
        command.args(["--store", &url, "--clients"]).arg(clients.path());
        let (process, client) = program.serve(command).await;
        let client = client.with_credential(clients.key("O'Brien\\ö"));
        let requests = r#"
            POST tenant:7/lease | {"ttl": "1h"} -> 201 | {"token": "<seven>"}
            POST tenant:8/lease | {"ttl": "1h"} -> 201 | {"token": "<eight>"}
            POST notes/lease | {"ttl": "1h"} -> 201 | {"token": "<notes>"}
            GET tenant:7/tables/invoice/7/1 -> 200 | {"amount": 10}
            GET tenant:8/tables/invoice | token: $eight -> 200 | [{"amount": 20}]
            POST tenant:7/tables/invoice | token: $seven | [{"id": 2, "amount": 5}] -> 201
            POST tenant:7/functions/total | token: $seven -> 200 | 15
            POST tenant:8/functions/total | token: $eight -> 200 | 20
            POST notes/tables/note | token: $notes | {"id": 1} -> 201
            POST /v1/transactions | {"tokens": {"tenant:7": "$seven", "tenant:8": "$eight", "notes": "$notes"},
                "operations": [
                    {"op": "patch", "fence": "tenant:7", "table": "invoice", "key": [7, 1], "value": {"amount": 1}},
                    {"op": "insert", "fence": "notes", "table": "note", "value": {"id": 2}},
                    {"op": "patch", "fence": "tenant:8", "table": "invoice", "key": [8, 1], "value": {"amount": 2}}]}
            -> 200 | {"results": [{"version": "<first>"}, {}, {"version": "<last>"}]}
            GET tenant:7/tables/invoice/7/1 -> 200 | etag: "$first" | {"amount": 1, "changes": 1}
            GET tenant:8/tables/invoice/8/1 -> 200 | etag: "$last" | {"amount": 2, "changes": 1}
        "#;
        client.exchange([], requests).await;
        let entries = sql
            .text("select string_agg(entry, ', ' order by number) from audit")
            .await;
        assert_eq!(
            entries.replace("O'Brien\\ö", "client"),
            "invoice client tenant:7 7, note client notes, late client notes, invoice client tenant:7 7, \
             note client notes, invoice client tenant:8 8, late client tenant:8 8"
        );
        assert!(!process.log().contains("row security"), "{}", process.log());
    }
}

/// Each request follows its migration at once, while the gateway's definition is still the plain one.
#[tokio::test]
async fn first_request_after_a_migration_has_its_settings() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(&format!(
        "{BILLING}; drop trigger count on invoice; drop trigger invoice on invoice"
    ))
    .await;
    let program = Program::new();
    let mut command = program.command(&SERVE);
    command.args(["--store", &backend.url.replace("postgres@", "gateway@")]);
    let (_process, client) = program.serve(command).await;
    let token = client.acquire_for("tenant:7", "1h").await;
    let policy = (
        "alter table invoice enable row level security",
        "alter table invoice disable row level security",
    );
    let trigger = (
        "create trigger invoice after insert on invoice for each row execute function audit()",
        "drop trigger invoice on invoice",
    );
    let default = (
        "alter table invoice alter amount set default nullif(current_setting('app.tenant_id', true), '')::int",
        "alter table invoice alter amount drop default",
    );
    sql.must(policy.1).await;
    for ((migration, undo), request) in [
        (policy, r#"GET $rows -> 200 | [{"amount": 10}]"#),
        (policy, r#"GET $rows/7/1 -> 200 | {"amount": 10}"#),
        (policy, "DELETE $rows/7/1 | token: $token -> 204"),
        (trigger, r#"POST $rows | token: $token | {"id": 2} -> 201"#),
        (trigger, r#"POST $rows | token: $token | [{"id": 3}] -> 201"#),
        (default, r#"POST $rows | token: $token | {"id": 4} -> 201"#),
    ] {
        // An unknown column makes the gateway read the definition.
        let refresh = format!(r#"POST tenant:7/tables/invoice | token: {token} | {{"unknown": 1}} -> 422"#);
        client.exchange([], &refresh).await;
        sql.must(migration).await;
        let request = request
            .replace("$rows", "tenant:7/tables/invoice")
            .replace("$token", &token);
        client.exchange([], &request).await;
        sql.must(undo).await;
    }
    let rows = "select string_agg(concat(id, ':', amount), ' ' order by id) from invoice where tenant_id = 7";
    assert_eq!(sql.text(rows).await, "2: 3: 4:7");
    let audited = "select count(*)::text from audit where entry like '% tenant:7 7'";
    assert_eq!(sql.text(audited).await, "2");
}

/// The new code fails without its tenant, or notes that it had none.
#[tokio::test]
async fn first_write_after_a_change_of_shared_code_has_its_settings() {
    let create = "
        create table audit (fence text);
        create function note() returns boolean language sql
            as $$ insert into audit values (current_setting('fencegate.fence', true)) returning true $$;
        create domain label as text;
        create table item (id serial primary key, label label, at timestamptz);
        create function touch() returns trigger language plpgsql as 'begin new.at = now(); return new; end';
        create trigger touch before insert on item for each row execute function touch()";
    let touch = |body| {
        format!(
            "create or replace function touch() returns trigger language plpgsql
                 as $$ begin {body}; return new; end $$"
        )
    };
    let require_fence = "if current_setting('fencegate.fence', true) is distinct from 'billing' then
                             raise 'no fence';
                         end if;
                         perform note()";
    let mut served = ServedTables::start(&[create], &["item:fence=billing"]).await;
    let token = served.client.acquire_for("billing", "1h").await;
    for migration in [
        touch("perform note()"),
        touch(require_fence),
        "alter domain label add constraint noted check (note()) not valid".into(),
        "alter table item add constraint noted check (note()) not valid".into(),
    ] {
        for body in [r#"{"label": "a"}"#, r#"[{"label": "a"}]"#] {
            let post = format!("POST billing/tables/item | token: $t | {body} -> 201");
            // An unknown column makes the gateway read the definition. Postgres keeps the sixth plan.
            let refresh = r#"POST billing/tables/item | token: $t | {"unknown": 1} -> 422"#;
            for request in [refresh].into_iter().chain([&*post; 7]) {
                served.client.exchange([("t", &token)], request).await;
            }
            served.sql.must(&migration).await;
            served.client.exchange([("t", &token)], &post).await;
            let fences = "select string_agg(distinct coalesce(fence, 'none'), ' ') from audit";
            assert_eq!(served.sql.text(fences).await, "billing", "{migration}: {body}");
            let undo = "alter domain label drop constraint if exists noted;
                        alter table item drop constraint if exists noted; truncate audit";
            served
                .sql
                .must(&format!("{}; {undo}", touch("new.at = now()")))
                .await;
        }
    }
}

const REGIONS: &str = "create table region (id int primary key);
                       select fencegate.protect('region', fence_column => 'id', fence_prefix => 'region:')";

#[tokio::test]
async fn different_prefixes_or_a_bad_name_stop_the_start() {
    let backend = Backend::postgres().await;
    backend
        .session()
        .await
        .must(&format!("{BILLING}; {REGIONS}; drop policy own on invoice"))
        .await;
    let program = Program::new();
    let prefixes = r#"prefixes "region:" and "tenant:""#;
    for (flag, error) in [
        ("--table=region", prefixes),
        (
            "--table=audit:key=number:fence-column=entry",
            r#"prefixes "" and "tenant:""#,
        ),
        (
            "--function=public.total:fence-argument=tenant_id:fence-prefix=region:",
            prefixes,
        ),
    ] {
        let run = program.run(program.command(&SERVE).args(["--store", &backend.url, flag]));
        assert!(
            run.code != Some(0) && run.err.contains(error),
            "{flag}: {}",
            run.err
        );
    }
    for name in ["role", "fencegate.token", "app.\"x", "app."] {
        let run = program.run_line(&format!("config check --fence-setting {name}"));
        assert!(
            run.code != Some(0) && run.err.contains("--fence-setting: the name must"),
            "{}",
            run.err
        );
    }
}

#[tokio::test]
async fn prefix_that_changes_after_the_start_stops_the_requests() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(&format!("{BILLING}; {}", REGIONS.replace("region:", "tenant:")))
        .await;
    sql.must("drop policy own on invoice").await;
    let program = Program::new();
    let mut command = program.command(&SERVE);
    command.args(["--store", &backend.url, "--table=region"]);
    let (_process, client) = program.serve(command).await;
    client.exchange([], "GET tenant:7/tables/region -> 200").await;
    sql.must("select fencegate.unprotect('region')").await;
    sql.must(REGIONS.split_once(';').unwrap().1).await;
    let requests = "GET region:7/tables/region
                    GET tenant:7/tables/invoice -> 503 not-ready";
    client.exchange([], requests).await;
}
