//! A row looks as if psql had written it: the same time zone, order of dates, money and triggers.

use testkit::{Backend, gateway::Program};

use super::{ServedTables, on_both_paths};

on_both_paths! {
    defaults_use_the_zone_of_the_database_and_responses_use_utc
}

const EVENTS: &str = "
    create table event (at timestamptz primary key, zone text default current_setting('timezone'),
                        due date, during tstzrange, days daterange);";

async fn defaults_use_the_zone_of_the_database_and_responses_use_utc(triggers: &str) {
    let settings = "alter database postgres set timezone = 'America/Lima';
                    alter role postgres set timezone = 'Asia/Tokyo';
                    alter database postgres set datestyle = 'German, DMY'";
    let mut served = ServedTables::start(&[EVENTS, settings, triggers], &["event:fence=billing"]).await;
    let requests = r#"
        POST billing/tables/event | token: $t | {"at": "2026-12-27 23:00", "due": "03/04/2026",
            "during": "[2026-01-01 10:00,)", "days": "[2026-01-02,)"}
        -> 201 | etag: <tag> | location: <path> | {"key": "2026-12-27%2023:00:00%2B00"}
        GET (billing/tables/event/2026-12-27T23:00|$path) -> 200 | etag: $tag
            | = {"at": "2026-12-27T23:00:00+00:00", "zone": "Asia/Tokyo", "due": "2026-04-03",
                 "during": "[\"2026-01-01 10:00:00+00\",)", "days": "[2026-01-02,)"}
        PATCH $path | token: $t | if-match: $tag | {"due": "2026-03-04"} -> 200
        GET billing/tables/event?at=eq.2026-12-27T23:00&select=due -> 200 | = [{"due": "2026-03-04"}]
    "#;
    served.as_holder(requests).await;
    assert_eq!(
        served
            .sql
            .text("select extract(epoch from at)::int8 from event")
            .await,
        "1798412400"
    );
}

#[tokio::test]
async fn version_and_fence_are_those_after_all_triggers() {
    let create = "
        create table invoice (id int primary key, ledger text, number text, archived bool);
        create function finish() returns trigger language plpgsql as $$ begin
            update invoice set number = 'INV-' || id, ledger = case when archived then 'archive' else ledger end
             where id = new.id;
            return null;
        end $$;
        create constraint trigger finish after insert on invoice initially deferred
            for each row execute function finish()";
    let mut served = ServedTables::start(&[create], &["invoice:fence-column=ledger"]).await;
    let requests = r#"
        POST billing/tables/invoice | token: $t | {"id": 1} -> 201 | etag: <tag>
        GET billing/tables/invoice/1 -> 200 | etag: $tag
        PUT billing/tables/invoice/(2|2) | token: $t | idempotency-key: k | prefer: return=representation | {}
        -> 201 | etag: <tag> | {"number": "INV-2"}
        GET billing/tables/invoice/2 -> 200 | etag: $tag
        POST billing/tables/invoice | token: $t | prefer: return=representation | [{"id": 3}]
        -> 201 | [{"number": "INV-3"}]
        POST billing/tables/invoice | token: $t | {"id": 4, "archived": true} -> 403 fence-mismatch
        POST billing/tables/invoice | token: $t | [{"id": 5}, {"id": 4, "archived": true}]
        -> 403 fence-mismatch | {"line": 2}
    "#;
    served.as_holder(requests).await;
    assert_eq!(
        served
            .sql
            .text("select string_agg(id || ledger, ' ' order by id) from invoice")
            .await,
        "1billing 2billing 3billing"
    );
}

#[tokio::test]
async fn key_is_compared_as_its_index_does() {
    let create = "create schema extensions; create extension citext schema extensions;
                  create table login (n int, name extensions.citext, note text, primary key (n, name));
                  insert into login values (1, 'Admin'), (1, 'bob'), (1, 'Carol'), (2, 'alice')";
    let mut served = ServedTables::start(&[create], &["login:fence=billing"]).await;
    let requests = r#"
        GET billing/tables/login?select=name&after=1/ADMIN -> 200 | = [{"name": "bob"}, {"name": "Carol"}, {"name": "alice"}]
        GET billing/tables/login?select=name&name=in.(ADMIN) -> 200 | = [{"name": "Admin"}]
        PUT billing/tables/login/1/admin | token: $t | {"name": "ADMIN"} -> 200
        POST billing/tables/login | token: $t | prefer: resolution=merge-duplicates | {"n": 1, "name": "BOB", "note": "x"}
        -> 200 | = {"inserted": 0, "updated": 1}
        DELETE billing/tables/login/1/(admin|carol) | token: $t -> 204
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("login").await, "(1,bob,x) (2,alice,)");
}

#[tokio::test]
async fn start_warns_if_row_security_hides_all_rows() {
    let backend = Backend::postgres().await;
    let create = "
        create role gateway login; grant usage on schema fencegate to gateway;
        grant all on all tables in schema fencegate to gateway;
        grant execute on all routines in schema fencegate to gateway;
        create table hidden (id int primary key); create table shown (id int primary key);
        insert into hidden values (1); insert into shown values (1); grant all on hidden, shown to gateway;
        alter table hidden enable row level security; alter table shown enable row level security;
        create policy nobody on hidden using (false); create policy everyone on shown using (true)";
    backend.session().await.must(create).await;
    let (program, url) = (Program::new(), backend.url.replace("postgres@", "gateway@"));
    let command = program.command(&[
        "serve",
        "--listen=127.0.0.1:0",
        "--store",
        &url,
        "--table=hidden:fence=a,shown:fence=a",
    ]);
    let log = program.serve(command).await.0.log();
    assert!(
        log.contains("no row of hidden") && !log.contains("no row of shown"),
        "{log}"
    );
}
