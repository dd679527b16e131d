//! Deferred triggers run as they do in psql, and the response has the rows as they have left them.

use std::sync::Arc;

use fencegate_gateway::{http::Config, store::SessionSettings};
use serde_json::json;
use testkit::PgBouncer;
use tokio::net::TcpListener;

use super::{ServedTables, serve};
use crate::in_process_gateway::InProcessGateway;

/// The trigger of `shipment` must not run before that of `sale` has added the lines.
#[tokio::test]
async fn deferred_trigger_that_another_one_causes_sees_all_of_its_work() {
    let create = "
        create table sale (id int primary key, number text);
        create table shipment (id int); create table line (shipment int); create table outbox (lines int);
        create function ship() returns trigger language plpgsql as $$ begin
            insert into shipment values (new.id);
            insert into line values (new.id), (new.id);
            update sale set number = 'S' || id where id = new.id;
            return null;
        end $$;
        create function announce() returns trigger language plpgsql as $$ begin
            insert into outbox select count(*) from line where shipment = new.id;
            return null;
        end $$;
        create constraint trigger ship after insert on sale initially deferred
            for each row execute function ship();
        create constraint trigger announce after insert on shipment initially deferred
            for each row execute function announce();
        create function sell(id int) returns void language sql as 'insert into sale values (id)'";
    let mut served =
        ServedTables::with_functions(&[create], &["sale:fence=billing"], &["sell:fence=billing"]).await;
    let requests = r#"
        POST billing/functions/sell | token: $t | idempotency-key: k | {"id": 1} -> 204
        POST billing/tables/sale | token: $t | idempotency-key: k | prefer: return=representation | {"id": 2}
        -> 201 | {"number": "S2"}
        POST billing/tables/sale | token: $t | [{"id": 3}] -> 201
        POST billing/tables/sale | token: $t | prefer: return=representation | [{"id": 4}]
        -> 201 | [{"number": "S4"}]
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("outbox").await, "(2) (2) (2) (2)");
}

/// `post` must see the total of `add_up`, which was queued first. `balance` must see both entries of `book`.
#[tokio::test]
async fn deferred_triggers_of_several_tables_keep_their_order() {
    let create = "
        create table sale (id int primary key, total int default 0, is_closed boolean);
        create table item (amount int); create table posted (total int);
        create table entry (id serial primary key, amount int); create table payment (id int primary key);
        insert into sale values (1);
        create function add_up() returns trigger language plpgsql
            as 'begin update sale set total = total + new.amount; return null; end';
        create function post() returns trigger language plpgsql
            as 'begin insert into posted select total from sale; return null; end';
        create function book() returns trigger language plpgsql as $$ begin
            insert into entry (amount) values (2); insert into entry (amount) values (-2); return null;
        end $$;
        create function balance() returns trigger language plpgsql
            as 'begin assert (select sum(amount) from entry) = 0; return null; end';
        create constraint trigger add_up after insert on item initially deferred
            for each row execute function add_up();
        create constraint trigger post after update of is_closed on sale initially deferred
            for each row execute function post();
        create constraint trigger book after insert on payment initially deferred
            for each row execute function book();
        create constraint trigger balance after insert on entry initially deferred
            for each row execute function balance();
        create function add_item() returns void language sql as 'insert into item values (40)'";
    let tables = [
        "sale:fence=billing",
        "entry:fence=billing",
        "payment:fence=billing",
    ];
    let mut served = ServedTables::with_functions(&[create], &tables, &["add_item:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    let insert = |table, value| json!({"op": "insert", "fence": "billing", "table": table, "value": value});
    for operations in [
        [
            json!({"op": "call", "fence": "billing", "function": "add_item"}),
            json!({"op": "patch", "fence": "billing", "table": "sale", "key": 1, "value": {"is_closed": true}}),
        ],
        [
            insert("entry", json!({"amount": 0})),
            insert("payment", json!({"id": 1})),
        ],
    ] {
        let body = json!({"tokens": {"billing": token}, "operations": operations});
        let request = served.client.request("POST", "/v1/transactions");
        request.body(body.to_string()).await.expect(200);
    }
    assert_eq!(served.rows("posted").await, "(40)");
    assert_eq!(served.rows("entry").await, "(1,0) (2,2) (3,-2)");
}

#[tokio::test]
async fn deferred_trigger_waits_for_earlier_checks_and_for_itself() {
    let create = "
        create table named (id int primary key); create table other (n int constraint same check (n > 0));
        create table parent (id int primary key);
        create table child (id int primary key references parent initially deferred);
        create table fee (id int primary key, seen int);
        create function adopt() returns trigger language plpgsql
            as 'begin insert into parent values (new.id); return null; end';
        create function charge() returns trigger language plpgsql as $$ begin
            if new.id = 1 then insert into fee values (2); INSERT INTO public.fee values (3); end if;
            update fee set seen = (select count(*) from fee) where id = new.id;
            return null;
        end $$;
        create constraint trigger same after insert on named initially deferred
            for each row execute function adopt();
        create constraint trigger late after insert on child initially deferred
            for each row execute function adopt();
        create constraint trigger charge after insert on fee initially deferred
            for each row execute function charge()";
    let tables = ["named:fence=billing", "child:fence=billing", "fee:fence=billing"];
    let mut served = ServedTables::start(&[create], &tables).await;
    let requests = r#"
        POST billing/tables/named | token: $t | {"id": 5} -> 201
        POST billing/tables/child | token: $t | ({"id": 7}|[{"id": 7}]) -> 409 row-refused
        POST billing/tables/fee | token: $t | {"id": 1} -> 201
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("parent").await, "(5)");
    assert_eq!(served.rows("fee").await, "(1,3) (2,3) (3,3)");
}

/// The trigger for the second step must wait until the first one has written its log.
#[tokio::test]
async fn deferred_trigger_that_updates_its_own_table_does_not_run_inside_itself() {
    let create = "
        create table task (id int primary key, step int default 1, log text default '');
        create function advance() returns trigger language plpgsql as $$ begin
            update task set step = step + 1 where id = new.id and step < 3;
            update task set log = log || new.step where id = new.id;
            return null;
        end $$;
        create constraint trigger advance after insert or update of step on task initially deferred
            for each row execute function advance();
        insert into task values (0)";
    let mut served = ServedTables::start(&[create], &["task:fence=billing"]).await;
    let requests = r#"
        POST billing/tables/task | token: $t | prefer: return=representation | {"id": 1}
        -> 201 | {"step": 3, "log": "123"}
        POST billing/tables/task | token: $t | prefer: return=representation | [{"id": 2}]
        -> 201 | [{"step": 3, "log": "123"}]
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("task").await, "(0,3,123) (1,3,123) (2,3,123)");
}

/// `sale` has a deferred foreign key, and gets its number from the deferred trigger of another table.
const SALES: &str = "
    create table customer (id int primary key);
    create table sale (id int primary key, tenant text, number text, moves_to text,
                       customer int references customer initially deferred);
    create table outbox (sale int);
    create function announce() returns trigger language plpgsql
        as 'begin insert into outbox values (new.id); return null; end';
    create function finish() returns trigger language plpgsql as $$ begin
        if new.sale = 13 then raise 'unlucky'; end if;
        if new.sale = 99 then execute 'close all'; end if;
        update sale set number = 'S' || id, tenant = coalesce(moves_to, tenant) where id = new.sale;
        return null;
    end $$;
    create constraint trigger announce after insert on sale initially deferred
        for each row execute function announce();
    create constraint trigger finish after insert on outbox initially deferred
        for each row execute function finish()";
const SALE_TABLE: &str = "sale:fence-column=tenant";

#[tokio::test]
async fn response_and_replay_have_the_changes_of_all_deferred_triggers_also_behind_a_pooler() {
    let mut served = ServedTables::start(&[SALES], &[SALE_TABLE]).await;
    let pooler = PgBouncer::start(served.backend.postgres.as_ref().unwrap(), 1).await;
    let pooled = serve(&pooler.url(), &[SALE_TABLE], Config::default()).await;
    let token = served.client.acquire("billing").await;
    let requests = r#"
        PUT billing/tables/sale/1 | token: $t | idempotency-key: a$n | prefer: return=representation | {}
        -> 201 | etag: <tag> | {"number": "S1"}
        PUT billing/tables/sale/1 | token: $t | idempotency-key: a$n | prefer: return=representation | {}
        -> 201 | etag: $tag | {"number": "S1"}
        DELETE billing/tables/sale/1 | token: $t | if-match: $tag -> 204
        POST billing/tables/sale | token: $t | idempotency-key: b$n | prefer: return=representation | [{"id": 2}]
        POST billing/tables/sale | token: $t | idempotency-key: b$n | prefer: return=representation | [{"id": 2}]
        -> 201 | [{"number": "S2"}]
        DELETE billing/tables/sale/2 | token: $t -> 204
    "#;
    for (n, client) in [("1", &served.client), ("2", &pooled)] {
        client.exchange([("t", &token), ("n", n)], requests).await;
    }
    assert_eq!(served.rows("outbox").await, "(1) (1) (2) (2)");
}

#[tokio::test]
async fn commit_that_fails_writes_nothing_and_names_the_row() {
    let mut served = ServedTables::start(&[SALES], &[SALE_TABLE]).await;
    let requests = r#"
        POST billing/tables/sale | token: $t | idempotency-key: k | {"id": 1, "moves_to": "other"}
        -> 403 fence-mismatch
        POST billing/tables/sale | token: $t | [{"id": 1}, {"id": 2, "moves_to": "other"}, {"id": 3}]
        -> 403 fence-mismatch | {"line": 2}
        POST billing/tables/sale | token: $t | [{"id": 1}, {"id": 13}, {"id": 3}] -> 409 row-refused | {"line": 2}
        POST billing/tables/sale | token: $t | [{"id": 1}, {"id": 2}, {"id": 3, "customer": 7}]
        -> 409 row-refused | {"line": 3}
        POST billing/tables/sale | token: $t | idempotency-key: k | {"id": 4} -> 201
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("sale").await, "(4,billing,S4,,)");
    let log = served.backend.postgres.as_mut().unwrap().process().log();
    assert!(!log.contains("WARNING"), "{log}");
}

/// `note` has a fixed fence, so its operation runs without a tenant.
#[tokio::test]
async fn deferred_check_sees_its_tenants_rows_after_an_operation_without_a_tenant() {
    let create = "
        create table entry (id int primary key, tenant text, amount int);
        create table note (id int primary key, tenant text default current_setting('app.tenant', true));
        alter table entry enable row level security;
        create policy own on entry using (tenant = current_setting('app.tenant', true));
        create function balance() returns trigger language plpgsql as $$ begin
            if (select sum(amount) from entry) <> 0 then raise 'unbalanced'; end if;
            return null;
        end $$;
        create constraint trigger balance after insert on entry initially deferred
            for each row execute function balance();
        create role gateway login in role postgres; alter table entry force row level security";
    let mut served = ServedTables::start(&[create], &[]).await;
    let url = served.backend.url.replace("postgres@", "gateway@");
    let (locks, store) = fencegate_gateway::open(&url, None).await.unwrap();
    store.set_session_settings(SessionSettings {
        fence_setting: Some("app.tenant".parse().unwrap()),
        ..SessionSettings::default()
    });
    let mut config = Config::default();
    let tables = ["entry:fence-column=tenant", "note:fence=tokyo"];
    config.tables = tables.map(|table| Arc::new(table.parse().unwrap())).into();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = InProcessGateway::serve(listener, locks, store, config).client();
    let token = client.acquire("tokyo").await;
    for (amount, status) in [(5, 409), (0, 200)] {
        let operations = json!([{"fence": "tokyo", "table": "entry", "key": 1, "value": {"amount": amount}},
                                {"fence": "tokyo", "table": "note", "key": 1, "value": {}}]);
        client
            .transact(json!({"tokyo": token}), operations)
            .await
            .expect(status);
    }
    assert_eq!(served.rows("entry").await, "(1,tokyo,0)");
    assert_eq!(served.rows("note").await, r#"(1,"")"#);
}

#[tokio::test]
async fn deferred_trigger_may_leave_a_role_without_rights() {
    let switch = "
        create role clerk;
        create function switch() returns trigger language plpgsql as 'begin set local role clerk; return null; end';
        create constraint trigger switch after insert on outbox initially deferred
            for each row execute function switch()";
    let mut served = ServedTables::start(&[SALES, switch], &[SALE_TABLE]).await;
    let requests = r#"
        POST billing/tables/sale | token: $t | {"id": 1} -> 201
        POST billing/tables/sale | token: $t | idempotency-key: a | [{"id": 2}] -> 201
        POST billing/tables/sale | token: $t | idempotency-key: b | prefer: return=representation | {"id": 3}
        -> 201 | {"number": "S3"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("outbox").await, "(1) (2) (3)");
}

/// The trigger closes the gateway's cursor, so the statement after the commit fails, as it does after a cancel.
#[tokio::test]
async fn commit_whose_result_is_lost_is_not_reported_as_failed() {
    let mut served = ServedTables::start(&[SALES], &[SALE_TABLE]).await;
    let requests = r#"
        POST billing/tables/sale | token: $t | {"id": 99} -> 503 outcome-unknown
        POST billing/tables/sale | token: $t | {"id": 1} -> 201
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("sale").await, "(1,billing,S1,,) (99,billing,S99,,)");
}

/// The trigger counts the executions of the second read so far, or makes the session forget it.
#[tokio::test]
async fn session_plans_the_second_read_once_and_again_if_it_is_gone() {
    let create = "
        create table probe (id int primary key, reads bigint);
        create function count_reads() returns trigger language plpgsql as $$ begin
            update probe set reads = (select sum(generic_plans + custom_plans) from pg_prepared_statements
                                       where from_sql) where id = new.id;
            if new.id = 3 then
                execute (select 'deallocate ' || name from pg_prepared_statements where from_sql);
            end if;
            return null;
        end $$;
        create trigger count_reads after insert on probe for each row execute function count_reads()";
    let mut served = ServedTables::on_one_session(&[create], &["probe:fence=billing"]).await;
    served
        .as_holder("PUT billing/tables/probe/(1|2|3|4) | token: $t | {} -> 201")
        .await;
    assert_eq!(served.rows("probe").await, "(1,) (2,1) (3,2) (4,1)");
}
