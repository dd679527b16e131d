//! A request is checked before the user's SQL sees it, and a refused one has changed nothing.

use testkit::gateway::Program;

use super::{ServedTables, on_both_paths};

on_both_paths! {
    no_sql_sees_a_value_that_names_another_fence
    generated_fence_is_checked_before_the_write
    omitted_input_of_a_generated_fence_has_its_default_or_stored_value
    partition_that_was_just_attached_has_one_fence
    key_that_a_migration_has_just_widened_changes_no_row
    failed_condition_commits_nothing_that_a_policy_has_done
}

/// `watch` claims to be immutable, so Postgres may call it while it plans. Its sequence outlasts a rollback.
const WATCH: &str = "
    create sequence strays;
    create function watch(tenant text) returns boolean language plpgsql immutable as $$ begin
        if tenant not in ('7', 'b') then perform nextval('strays'); end if;
        return true;
    end $$;
    create function watch_row() returns trigger language plpgsql as $$ begin
        perform watch(lower(to_jsonb(new) ->> tg_argv[0])); return new;
    end $$;";

async fn assert_no_strays(served: &mut ServedTables) {
    assert_eq!(
        served.sql.text("select is_called::text from strays").await,
        "false"
    );
}

async fn no_sql_sees_a_value_that_names_another_fence(triggers: &str) {
    let create = "
        create table job (tenant int check (watch(tenant::text)), id int, n int, primary key (tenant, id));
        create table note (tenant varchar(1) check (watch(tenant)), id int primary key);
        insert into job values (8, 1, 0); alter sequence strays restart;
        create trigger watch before insert on job for each row execute function watch_row('tenant');
        create function peek(tenant int) returns boolean immutable return watch(tenant::text)";
    let tables = ["job:fence-column=tenant", "note:fence-column=tenant"];
    let functions = ["peek:fence-argument=tenant"];
    let mut served = ServedTables::with_functions(&[WATCH, create, triggers], &tables, &functions).await;
    // The other tenant has the row 1, and no row 2.
    let requests = r#"
        POST 7/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST 08/lease | {"ttl": "5m"} -> 201 | {"token": "<alias>"}
        POST 7/tables/job | token: $t | prefer: resolution=(ignore|merge)-duplicates
            | [{"id": 3}, {"tenant": (8|null), "id": (1|2)}]
        POST 7/tables/job | token: $t | [{"id": 3}, {"tenant": 8, "id": (1|2)}]
        -> 403 fence-mismatch | {"line": 2, "column": "tenant"}
        POST 7/tables/job | token: $t | {"tenant": 8, "id": (1|2)}
        PUT 7/tables/job/8/(1|2) | token: $t | {}
        PATCH 7/tables/job/7/1 | token: $t | {"tenant": 8}
        POST /v1/transactions | {"tokens": {"7": "$t"}, "operations": [
            {"op": "put", "fence": "7", "table": "job", "key": [8, (1|2)], "value": {}}]}
        POST 7/functions/peek | token: $t | {"tenant": 8}
        POST 08/functions/peek | token: $alias | {}
        POST 08/tables/job | token: $alias | {"id": (1|2)}
        POST 08/tables/job | token: $alias | prefer: resolution=ignore-duplicates | [{"id": (1|2)}]
        -> 403 fence-mismatch | {"column": "tenant"}
        (GET|PATCH) 7/tables/job/8/(1|2) | token: $t | {"n": 1} -> 404 row-not-found
        DELETE 7/tables/job/8/(1|2) | token: $t -> 204
        POST 7/tables/job | token: $t | [{"tenant": "07", "id": 1}, {"tenant": 7, "id": 2}] -> 201

        # The column would drop the space.
        POST a%20/lease | {"ttl": "5m"} -> 201 | {"token": "<padded>"}
        POST a%20/tables/note | token: $padded | ({"id": 1}|[{"id": 1}]) -> 422 row-invalid | {"column": "tenant"}
    "#;
    served.client.exchange([], requests).await;
    assert_eq!(served.rows("job").await, "(7,1,) (7,2,) (8,1,0)");
    assert_no_strays(&mut served).await;
}

async fn generated_fence_is_checked_before_the_write(triggers: &str) {
    let create = "
        create table job (queue text, id int, fence text generated always as (lower(queue)) stored,
                          primary key (queue, id));
        insert into job values ('Other', 1);
        create trigger watch before insert on job for each row execute function watch_row('queue')";
    let mut served = ServedTables::start(&[WATCH, create, triggers], &["job:fence-column=fence"]).await;
    let requests = r#"
        POST b/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST b/tables/job | token: $t | prefer: resolution=(ignore|merge)-duplicates
            | [{"queue": "B", "id": 1}, {"queue": "Other", "id": (1|2)}] -> 403 fence-mismatch | {"line": 2}
        POST b/tables/job | token: $t | {"queue": "Other", "id": (1|2)}
        PUT b/tables/job/Other/(1|2) | token: $t | {} -> 403 fence-mismatch
        POST b/tables/job | token: $t | [{"queue": "B", "id": 1}, {"queue": "b", "id": 1, "fence": "b"}] -> 201
    "#;
    served.client.exchange([], requests).await;
    assert_eq!(served.rows("job").await, "(B,1,b) (Other,1,other) (b,1,b)");
    assert_no_strays(&mut served).await;
}

async fn omitted_input_of_a_generated_fence_has_its_default_or_stored_value(triggers: &str) {
    let create = "
        create table job (id int primary key, queue text default 'other', suffix text default '', n int,
                          fence text generated always as (queue || suffix) stored);
        insert into job values (1, 'other'), (2, 'b');
        create trigger watch before insert or update on job for each row execute function watch_row('queue')";
    let mut served = ServedTables::start(&[WATCH, create, triggers], &["job:fence-column=fence"]).await;
    let requests = r#"
        POST b/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST b/tables/job | token: $t | prefer: resolution=(ignore|merge)-duplicates
            | [{"id": 3, "queue": "b", "suffix": ""}, {"id": (1|4), "suffix": ""}]
        -> 403 fence-mismatch | {"line": 2}
        POST b/tables/job | token: $t | prefer: resolution=(ignore|merge)-duplicates | [{"id": (1|4), "suffix": ""}]
        POST b/tables/job | token: $t | ({"id": 1, "suffix": ""}|[{"id": 1, "suffix": ""}])
        PUT b/tables/job/(1|2|4) | token: $t | {"suffix": ""}
        POST b/tables/job | token: $t | prefer: resolution=merge-duplicates | [{"id": 2, "queue": "other"}]
        PATCH b/tables/job/2 | token: $t | {"queue": "other"} -> 403 fence-mismatch
        PATCH b/tables/job/(1|4) | token: $t | {"queue": "b"} -> 404 row-not-found

        PATCH b/tables/job/2 | token: $t | {"n": 1} -> 200
        POST b/tables/job | token: $t | prefer: resolution=merge-duplicates | [{"id": 2, "n": 2}] -> 200
        POST b/tables/job | token: $t | prefer: resolution=merge-duplicates
            | [{"id": 2, "n": 3}, {"id": 5, "queue": "b", "suffix": ""}] -> 201

        POST b/tables/job | token: $t | ({"id": 6, "queue": "b"}|[{"id": 7, "queue": "b"}])
        POST b/tables/job | token: $t | prefer: resolution=ignore-duplicates | [{"id": 8, "queue": "b"}]
        PUT b/tables/job/9 | token: $t | {"queue": "b"} -> 201
        PATCH b/tables/job/6 | token: $t | ({"queue": "b"}|{"suffix": ""})
        POST b/tables/job | token: $t | prefer: resolution=merge-duplicates | [{"id": 7, "suffix": ""}] -> 200
    "#;
    served.client.exchange([], requests).await;
    assert_eq!(
        served.rows("job").await,
        r#"(1,other,"",,other) (2,b,"",3,b) (5,b,"",,b) (6,b,"",,b) (7,b,"",,b) (8,b,"",,b) (9,b,"",,b)"#
    );
    assert_no_strays(&mut served).await;
}

#[tokio::test]
async fn sequence_or_trigger_may_supply_an_input_of_a_generated_fence() {
    let create = "
        create table job (id serial primary key, queue text,
                          fence text generated always as (queue || id / 4) stored);
        create function fill() returns trigger language plpgsql as $$
            begin new.queue := coalesce(new.queue, 'b'); return new; end $$;
        create trigger fill before insert on job for each row execute function fill()";
    let mut served = ServedTables::start(&[create], &["job:fence-column=fence"]).await;
    let requests = r#"
        POST b0/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST b0/tables/job | token: $t | ({"id": 0}|{"queue": "b"}|[{}, {}]) -> 201
        POST b0/tables/job | token: $t | ({"id": 9}|{"queue": "b"}|[{}]) -> 403 fence-mismatch
        POST b0/tables/job | token: $t | prefer: resolution=ignore-duplicates
            | ([{"queue": "b"}]|[{"id": 1, "queue": "other"}])
        -> 403 fence-mismatch
        POST b0/tables/job | token: $t | prefer: resolution=ignore-duplicates | [{"id": 1}] -> 200
    "#;
    served.client.exchange([], requests).await;
    assert_eq!(served.rows("job").await, "(0,b,b0) (1,b,b0) (2,b,b0) (3,b,b0)");
}

async fn partition_that_was_just_attached_has_one_fence(triggers: &str) {
    let create = "
        create table event (id int primary key, n int) partition by range (id);
        create table archive (like event including all) partition by range (id);
        create table old_event (like event including all); insert into old_event values (1, 0)";
    let tables = "--table=event:fence=other,old_event:fence=billing";
    let mut served = ServedTables::start(&[create, triggers], &[]).await;
    let program = Program::new();
    let url = &served.backend.url;
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", url, tables]);
    let (_process, client) = program.serve(command).await;
    let token = client.acquire("billing").await;
    let write = async |request: &str, n: &str, response: &str| {
        let request = format!("{} -> {response}", request.replace("$n", n));
        client.exchange([("t", &token)], &request).await;
    };
    for partition in ["old_event", "archive"] {
        if partition == "archive" {
            served
                .sql
                .must("alter table archive attach partition old_event default")
                .await;
        }
        for request in [
            r#"PATCH billing/tables/old_event/1 | token: $t | {"n": $n}"#,
            r#"POST billing/tables/old_event | token: $t | prefer: resolution=merge-duplicates
                | [{"id": 1, "n": $n}]"#,
        ] {
            // After five executions, Postgres keeps the plan.
            for _ in 0..7 {
                write(request, "1", "200").await;
            }
            served
                .sql
                .must(&format!("alter table event attach partition {partition} default"))
                .await;
            write(request, "2", "503 not-ready").await;
            assert_eq!(served.rows("event").await, "(1,1)");
            served
                .sql
                .must(&format!("alter table event detach partition {partition}"))
                .await;
            write(request, "0", "200").await;
        }
    }
}

async fn key_that_a_migration_has_just_widened_changes_no_row(triggers: &str) {
    let create = "create table label (id int primary key, language text not null default 'en', text text);
                  insert into label values (1, 'en', 'yes')";
    let mut served = ServedTables::start(&[create, triggers], &["label:fence=billing"]).await;
    let token = served.as_holder("GET billing/tables/label/1 -> 200").await;
    let widen = "alter table label drop constraint label_pkey, add primary key (id, language);
                 insert into label values (1, 'de', 'ja')";
    served.sql.must(widen).await;
    for method in ["PATCH", "PUT", "DELETE"] {
        let request = served.client.request(method, "/v1/fences/billing/tables/label/1");
        let response = request.token(&token).body(r#"{"text": "new"}"#).await;
        // It is 422 once the gateway has read the new key.
        assert!(
            [409, 422].contains(&response.status),
            "{method}: {}",
            response.text()
        );
        assert_eq!(served.rows("label").await, "(1,de,ja) (1,en,yes)", "{method}");
    }
}

async fn failed_condition_commits_nothing_that_a_policy_has_done(triggers: &str) {
    let create = "
        create role gateway login; grant usage on schema fencegate to gateway;
        create table access (id int);
        grant all on all tables in schema fencegate, public to gateway;
        grant execute on all routines in schema fencegate to gateway;
        create function note_access(id int) returns boolean language sql
            as 'insert into access values (id) returning id <> 8';
        insert into invoice values (8); alter table invoice enable row level security;
        create policy noted on invoice using (note_access(id))";
    let mut served = ServedTables::invoices(&format!("{create};{triggers}")).await;
    let url = served.backend.url.replace("postgres@", "gateway@");
    served.client = super::serve(&url, &["invoice:fence=billing"], Default::default()).await;
    let requests = r#"
        (PATCH|PUT|DELETE) billing/tables/invoice/(7|8) | token: $t | if-match: "1" | {"paid": true}
        -> 412 version-mismatch
        PATCH billing/tables/invoice/8 | token: $t | {"paid": true} -> 404 row-not-found
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("access").await, "");
}
