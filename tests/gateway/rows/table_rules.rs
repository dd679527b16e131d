//! Constraints, triggers, grants and row security apply as to any writer.

use fencegate_gateway::http::Config;

use super::{ServedTables, on_both_paths, serve};

on_both_paths! {
    violated_constraint_is_named
    grants_and_policies_apply_to_the_role_of_the_gateway
    policy_that_reads_an_unknown_setting_is_named_with_a_remedy
}

async fn violated_constraint_is_named(triggers: &str) {
    let create = "
        create table customer (id int primary key); insert into customer values (1);
        create table bill (id int generated always as identity primary key,
                           number int constraint one_number unique,
                           amount int not null default 0 constraint positive check (amount >= 0),
                           customer int constraint known_customer references customer initially deferred);
        insert into bill (number, customer) values (1, 1), (2, null)";
    let tables = ["bill:fence=billing", "customer:fence=billing"];
    let mut served = ServedTables::start(&[create, triggers], &tables).await;
    let requests = r#"
        (PATCH billing/tables/bill/2|POST billing/tables/bill) | token: $t | {"number": 1}
        -> 409 row-refused | {"detail": "*\"one_number\"", "constraint": "one_number", "sqlstate": "23505"}
        (PATCH billing/tables/bill/2|POST billing/tables/bill) | token: $t | {"customer": 2}
        DELETE billing/tables/customer/1 | token: $t -> 409 row-refused | {"detail": "*\"known_customer\"*"}
        (PATCH billing/tables/bill/2|POST billing/tables/bill) | token: $t | {"amount": -1}
        -> 422 row-invalid | {"detail": "*\"positive\""}
        (PATCH billing/tables/bill/2|POST billing/tables/bill) | token: $t | {"amount": null}
        -> 422 row-invalid | {"detail": "*column \"amount\"*"}
        PUT billing/tables/bill/50 | token: $t | {} -> 422 row-invalid | {"detail": "*column \"id\""}

        # A deferred constraint is checked after the last operation.
        POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [
            {"fence": "billing", "table": "bill", "key": 2, "value": {"id": 2, "customer": 3}},
            {"fence": "billing", "table": "customer", "key": 3, "value": {}}]} -> 200
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("bill").await, "(1,1,0,1) (2,,0,3)");
}

#[tokio::test]
async fn triggers_run_once_with_the_settings_of_the_role() {
    let create = "
        create table audit (id serial, entry text);
        create function audit() returns trigger language plpgsql as $$ begin
            if new.note = 'refuse' then raise exception 'invoice % is closed', new.id; end if;
            if new.note = 'skip' then return null; end if;
            insert into audit (entry) values (tg_op || ' ' || current_setting('enable_seqscan'));
            new.note := upper(new.note);
            return new;
        end $$;
        create trigger audit before insert or update on invoice for each row execute function audit()";
    let mut served = ServedTables::invoices(create).await;
    let requests = r#"
        PUT billing/tables/invoice/7 | token: $t | {"note": "a"} -> 200 | etag: <tag>
        GET billing/tables/invoice/7 -> 200 | etag: $tag | {"note": "A"}
        PUT billing/tables/invoice/8 | token: $t | {"note": "b"} -> 201
        PUT billing/tables/invoice/(7|9) | token: $t | {"note": "refuse"}
        -> 409 row-refused | {"detail": "invoice * is closed"}
        PUT billing/tables/invoice/(7|9) | token: $t | {"note": "skip"}
        -> 409 row-refused | {"detail": "*skipped*"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(7,f,A) (8,f,B)");
    assert_eq!(served.rows("audit").await, r#"(1,"UPDATE on") (2,"INSERT on")"#);
}

async fn grants_and_policies_apply_to_the_role_of_the_gateway(triggers: &str) {
    let create = "
        create role gateway login; grant usage on schema fencegate to gateway;
        grant all on all tables in schema fencegate to gateway;
        grant execute on all routines in schema fencegate to gateway;
        insert into invoice values (8, false, 'hidden'), (9, true, 'closed');
        grant select, update (note), delete on invoice to gateway;
        alter table invoice enable row level security;
        create policy visible on invoice for select using (id <> 8);
        create policy open on invoice for update using (not paid) with check (note <> 'rude');
        create policy unpaid on invoice for delete using (not paid);";
    let mut served = ServedTables::invoices(&format!("{create}{triggers}")).await;
    let url = served.backend.url.replace("postgres@", "gateway@");
    served.client = serve(&url, &["invoice:fence=billing"], Config::default()).await;
    let requests = r#"
        PATCH billing/tables/invoice/7 | token: $t | {"note": "kind"} -> 200
        PATCH billing/tables/invoice/7 | token: $t | ({"paid": true}|{"note": "rude"})
        POST billing/tables/invoice | token: $t | {} -> 403 row-forbidden | {"detail": "*invoice*policy forbids*"}
        (GET|PATCH) billing/tables/invoice/8 | token: $t | {"note": "x"} -> 404 row-not-found
        (PATCH|DELETE) billing/tables/invoice/9 | token: $t | (accept: */*|if-match: *) | {"note": "x"}
        -> 409 row-refused | {"detail": "*skipped*"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(
        served.rows("invoice").await,
        "(7,f,kind) (8,f,hidden) (9,t,closed)"
    );
}

async fn policy_that_reads_an_unknown_setting_is_named_with_a_remedy(triggers: &str) {
    let create = "
        create role gateway login; grant usage on schema fencegate to gateway;
        grant all on all tables in schema fencegate, public to gateway;
        grant execute on all routines in schema fencegate to gateway;
        alter table invoice enable row level security;
        create policy tenant on invoice using (id = current_setting('app.tenant')::int);";
    let mut served = ServedTables::invoices(&format!("{create}{triggers}")).await;
    let url = served.backend.url.replace("postgres@", "gateway@");
    served.client = serve(&url, &["invoice:fence=billing"], Config::default()).await;
    let token = served.client.acquire("billing").await;
    let requests = r#"
        GET billing/tables/invoice
        POST billing/tables/invoice | token: $t | ({"id": 8}|[{"id": 8}, {"id": 9}])
        (GET|PUT|PATCH|DELETE) billing/tables/invoice/7 | token: $t | {"note": "x"}
        -> 500 internal | {"detail": "*policy*reads a setting*--fence-setting*add a policy*"}
    "#;
    served.client.exchange([("t", &token)], requests).await;
    let remedy = "alter policy tenant on invoice to postgres;
                  create policy gateway on invoice to gateway using (true)";
    served.sql.must(remedy).await;
    let request = r#"PATCH billing/tables/invoice/7 | token: $t | {"note": "x"} -> 200"#;
    served.client.exchange([("t", &token)], request).await;
}

#[tokio::test]
async fn role_without_grants_on_functions_is_fenced() {
    for isolation in ["read committed", "serializable"] {
        let create = format!(
            "create role gateway login; grant usage on schema fencegate to gateway;
             grant all on all tables in schema fencegate, public to gateway;
             alter role gateway set default_transaction_isolation = '{isolation}';
             select fencegate.protect('invoice', fence => 'billing')"
        );
        let mut served = ServedTables::invoices(&create).await;
        let url = served.backend.url.replace("postgres@", "gateway@");
        let client = serve(&url, &["invoice:fence=billing"], Config::default()).await;
        let (stale, current) = (
            served.sql.take("billing").await.expose(),
            served.sql.take("billing").await.expose(),
        );
        let requests = r#"
            PATCH billing/tables/invoice/7 | token: $current | {"note": "new"} -> 200
            PATCH billing/tables/invoice/7 | token: $stale | {"note": "late"} -> 412 token-stale
            GET billing/tables/invoice/7 | token: $current -> 200
            GET billing/tables/invoice/7 | token: $stale -> 412 token-stale
        "#;
        client
            .exchange([("stale", &stale), ("current", &current)], requests)
            .await;
        assert_eq!(served.rows("invoice").await, "(7,f,new)");
    }
}

#[tokio::test]
async fn partitions_work_and_ambiguous_keys_change_nothing() {
    let create = "
        create table event (id int primary key, n int) partition by range (id);
        create table first_events partition of event for values from (0) to (10);
        create table parent (id int primary key, n int); create table child () inherits (parent);
        insert into parent values (1, 0); insert into child values (1, 0)";
    let mut served = ServedTables::start(&[create], &["event:fence=billing", "parent:fence=billing"]).await;
    let requests = r#"
        PUT billing/tables/event/1 | token: $t | {"n": 1} -> 201 | etag: <tag>
        PUT billing/tables/event/1 | token: $t | if-match: $tag | {"n": 2} -> 200
        PUT billing/tables/event/10 | token: $t | {} -> 422 row-invalid | {"detail": "no partition*"}
        (PATCH|DELETE) billing/tables/parent/1 | token: $t | {"n": 1} -> 409 row-refused
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("event").await, "(1,2)");
    assert_eq!(served.rows("parent").await, "(1,0) (1,0)");
}
