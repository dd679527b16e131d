//! `ignore-duplicates` on a table whose trigger supplies an input of the generated fence.

use super::{ServedTables, on_both_paths, serve};

on_both_paths! {
    skipped_row_reaches_no_other_fence
    trigger_may_replace_a_default_that_names_another_fence
}

/// Project 1 belongs to the tenant `a`, and project 2 to `b`. Each attempt to add a task is counted.
const TASKS: &str = "
    create table project (id int primary key, tenant text, attempts int default 0);
    insert into project values (1, 'a'), (2, 'b');
    create table task (id int primary key, project int, tenant text,
                       fence text generated always as ('t' || tenant) stored);
    insert into task values (1, 1, 'a'), (2, 2, 'b');
    create function fill() returns trigger language plpgsql as $$ begin
        update project set attempts = attempts + 1 where id = new.project returning tenant into new.tenant;
        return new;
    end $$;
    create trigger fill before insert on task for each row execute function fill()";

const TABLES: [&str; 1] = ["task:fence-column=fence"];

/// Sends requests as the holder of the tenant `a`. `IGNORE` stands for the start of each one.
async fn send(served: &ServedTables, requests: &str) {
    let token = served.client.acquire("ta").await;
    let start = "POST ta/tables/task | token: $t | prefer: resolution=ignore-duplicates";
    let requests = requests.replace("IGNORE", start);
    served.client.exchange([("t", &token)], &requests).await;
}

async fn use_role_without_update(served: &mut ServedTables, tables: &[&str]) {
    let grants = "
        create role gateway login; grant usage on schema fencegate to gateway;
        grant all on all tables in schema fencegate, public to gateway;
        grant execute on all routines in schema fencegate to gateway;
        revoke update on task from gateway";
    served.sql.must(grants).await;
    let url = served.backend.url.replace("postgres@", "gateway@");
    served.client = serve(&url, tables, Default::default()).await;
}

async fn skipped_row_reaches_no_other_fence(triggers: &str) {
    let mut served = ServedTables::start(&[TASKS, triggers], &TABLES).await;
    let version = "select xmin::text from task where id = 1";
    let before = served.sql.text(version).await;
    let requests = r#"
        IGNORE | ([{"id": (1|2|3), "project": 2}]|[{"id": (1|2|3), "project": 2, "tenant": null}])
        -> 403 fence-mismatch
        IGNORE | [{"id": 3, "project": 1}, {"id": (1|2|3), "project": 2}] -> 403 fence-mismatch | {"line": 2}

        IGNORE | [{"id": (1|2), "project": 1}] -> 200 | {"inserted": 0, "updated": 0}
        IGNORE | [{"id": 1, "project": 1}, {"id": 3, "project": 1, "tenant": null}, {"id": 3, "project": 1}]
        -> 201 | {"inserted": 1, "updated": 0}
        POST ta/tables/task | token: $t | {"id": 4, "project": 1, "tenant": null} -> 201
        POST ta/tables/task | token: $t | {"id": 5, "project": 2, "tenant": null} -> 403 fence-mismatch
    "#;
    send(&served, requests).await;
    assert_eq!(
        served.rows("task").await,
        "(1,1,a,ta) (2,2,b,tb) (3,1,a,ta) (4,1,a,ta)"
    );
    assert_eq!(served.rows("project").await, "(1,a,6) (2,b,0)");
    assert_eq!(served.sql.text(version).await, before);
}

async fn trigger_may_replace_a_default_that_names_another_fence(triggers: &str) {
    let default = "alter table task alter tenant set default 'b'";
    let mut served = ServedTables::start(&[TASKS, default, triggers], &TABLES).await;
    let requests = r#"
        IGNORE | [{"id": (1|2|3), "project": 2}]
        POST ta/tables/task | token: $t | ({"id": 3, "project": 2}|[{"id": 3, "project": 2}])
        POST ta/tables/task | token: $t | prefer: resolution=merge-duplicates | [{"id": 3, "project": 2}]
        PUT ta/tables/task/(1|3) | token: $t | {"project": 2} -> 403 fence-mismatch
        PUT ta/tables/task/2 | token: $t | {"project": 2}
        POST ta/tables/task | token: $t | {"id": 2, "project": 2}
        POST ta/tables/task | token: $t | prefer: resolution=merge-duplicates | [{"id": 2, "project": 2}] -> 409

        IGNORE | [{"id": 1, "project": 1}, {"id": 3, "project": 1}] -> 201 | {"inserted": 1}
        POST ta/tables/task | token: $t | {"id": 4, "project": 1}
        PUT ta/tables/task/5 | token: $t | {"project": 1} -> 201
    "#;
    send(&served, requests).await;
    assert_eq!(
        served.rows("task").await,
        "(1,1,a,ta) (2,2,b,tb) (3,1,a,ta) (4,1,a,ta) (5,1,a,ta)"
    );
    assert_eq!(served.rows("project").await, "(1,a,4) (2,b,0)");
}

#[tokio::test]
async fn row_that_a_trigger_routes_elsewhere_reaches_no_other_fence() {
    let route = "
        create table old_task () inherits (task);
        create function route() returns trigger language plpgsql as $$ begin
            insert into old_task values (new.id, new.project, new.tenant); return null;
        end $$;
        create trigger route before insert on task for each row execute function route()";
    let mut served = ServedTables::start(&[TASKS, route], &TABLES).await;
    let requests = r#"IGNORE | [{"id": 3, "project": 2}] -> 422 row-invalid | {"column": "tenant"}"#;
    send(&served, requests).await;
    assert_eq!(served.rows("old_task").await, "");
    assert_eq!(served.rows("project").await, "(1,a,0) (2,b,0)");
}

/// Requests for a table on which Postgres does not show a skipped row.
const WITHOUT_SKIPPED_ROWS: &str = r#"
    IGNORE | [{"id": 3, "project": 1}] -> 201
    IGNORE | [{"id": 3, "project": 1, "tenant": "a"}] -> 200
    IGNORE | [{"id": 4, "project": 2}] -> 403 fence-mismatch
    IGNORE | [{"id": 4, "project": 1}, {"id": 2, "project": 2}] -> 422 row-invalid | {"line": 2, "column": "tenant"}
"#;

#[tokio::test]
async fn role_without_update_has_to_send_the_input_only_for_a_duplicate() {
    let mut served = ServedTables::start(&[TASKS], &[]).await;
    use_role_without_update(&mut served, &TABLES).await;
    send(&served, WITHOUT_SKIPPED_ROWS).await;
    assert_eq!(served.rows("project").await, "(1,a,2) (2,b,0)");
}

#[tokio::test]
async fn table_that_forbids_updates_gets_none() {
    let trigger = "
        create function forbid() returns trigger language plpgsql as $$ begin raise 'append only'; end $$;
        create trigger forbid before update on task execute function forbid()";
    let publication = "alter table task replica identity nothing; create publication tasks for table task";
    for forbid in [trigger, publication] {
        let mut served = ServedTables::start(&[TASKS, forbid], &TABLES).await;
        send(&served, WITHOUT_SKIPPED_ROWS).await;
        assert_eq!(served.rows("project").await, "(1,a,2) (2,b,0)");
    }
}

#[tokio::test]
async fn volatile_default_needs_no_right_to_update() {
    let create = "
        create table task (id int primary key, tenant text, shard text default left('x', random()::int * 0),
                           fence text generated always as ('t' || tenant || shard) stored)";
    let mut served = ServedTables::start(&[create], &[]).await;
    use_role_without_update(&mut served, &TABLES).await;
    let requests = r#"
        IGNORE | [{"id": 1, "tenant": "a"}] -> 201
        IGNORE | [{"id": 1, "tenant": "a"}] -> 200
        IGNORE | [{"id": 2, "tenant": "b"}] -> 403 fence-mismatch
    "#;
    send(&served, requests).await;
    assert_eq!(served.rows("task").await, r#"(1,a,"",ta)"#);
}
