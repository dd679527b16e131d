//! Lists of rows: filters, columns, pages and views.

use fencegate_gateway::http::Config;
use testkit::{
    PgBouncer, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, Program},
};

use super::{ServedTables, serve};

const INVOICES: &str = r#"
    create table invoice (id int primary key, ledger text, paid bool, due date, note text, "limit" int, data json);
    insert into invoice values (1, 'billing', false, '2026-12-01', 'a,b', 1), (2, 'other', false, '2026-12-01', 'c', 2),
                               (3, 'billing', true, '2026-12-27', '"); --', 3), (9, 'billing', null, null, null, null);"#;

/// Follows the links of a list below `/v1/fences/`, and returns the `id` of each row, separated by spaces.
pub async fn ids_of_pages(client: &HttpClient, path: &str) -> String {
    let mut next = Some(format!("/v1/fences/{path}"));
    let mut ids = Vec::new();
    while let Some(path) = next {
        let page = client.get(&path).await.expect(200);
        ids.extend(
            page.json()
                .as_array()
                .unwrap()
                .iter()
                .map(|row| row["id"].to_string()),
        );
        assert!(ids.len() <= 10_000, "the pages do not end: {path}");
        next = page
            .header("link")
            .map(|link| link[1..link.find('>').unwrap()].to_owned());
    }
    ids.join(" ")
}

#[tokio::test]
async fn filters_have_the_spelling_of_postgrest() {
    let mut served = ServedTables::start(&[INVOICES], &["invoice:fence-column=ledger"]).await;
    let pooler = PgBouncer::start(served.backend.postgres.as_ref().unwrap(), 2).await;
    let requests = r#"
        GET billing/tables/invoice?paid=eq.false&due=lt.2026-12-27&select=id,note&limit=100
        -> 200 | link: | = [{"id": 1, "note": "a,b"}]
        GET billing/tables/invoice(|?select=*) -> 200 | [{"id": 1, "limit": 1}, {"id": 3}, {"id": 9, "paid": null}]
        GET billing/tables/invoice?select=id&(id=gt.1&id=lte.3|id=gte.2&id=neq.9|paid=is.true|%22limit%22=eq.3)
        GET billing/tables/invoice?select=id&note=eq.%22);+-- -> 200 | = [{"id": 3}]
        GET billing/tables/invoice?select=id&(paid=is.null|paid=is.unknown) -> 200 | = [{"id": 9}]
        GET billing/tables/invoice?select=id&note=in.(%22a,b%22,c,%22%5C%22%29;+--%22)
        GET billing/tables/invoice?select=id&(due=is.not_null|id=lt.9) -> 200 | = [{"id": 1}, {"id": 3}]
        GET billing/tables/invoice?id=in.()
        GET billing/tables/invoice?ledger=eq.other
        GET nobody/tables/invoice -> 200 | = []

        GET billing/tables/invoice?(payed=eq.true|select=id,payed) -> 422 row-invalid | {"column": "payed"}
        GET billing/tables/invoice?due=(eq.soon|gt.1798320101) -> 422 row-invalid | {"column": "due"}
        GET billing/tables/invoice?(data=eq.1|id=is.true) -> 422 row-invalid | {"detail": "a filter does not fit*"}
        GET billing/tables/invoice?(id=1|id=like.1|order=id.down|order=|order=id,|offset=5|id=is.nil|id=in.1|id|limit=0|limit=1001)
        GET billing/tables/invoice?(select=|select=id,id|limit=1&limit=2|note=eq.%FF) -> 400 query-malformed
    "#;
    served.client.exchange([], requests).await;
    served.client = serve(&pooler.url(), &["invoice:fence-column=ledger"], Config::default()).await;
    served.client.exchange([], requests).await;
}

#[tokio::test]
async fn list_with_a_token_is_for_the_current_holder() {
    let served = ServedTables::start(&[INVOICES], &["invoice:fence=billing"]).await;
    let requests = "
        GET billing/tables/invoice | token: $t -> 200
        GET other/tables/invoice -> 403 fence-mismatch
        DELETE billing/lease | token: $t -> 204
        GET billing/tables/invoice | token: $t -> 412 token-stale
    ";
    served.as_holder(requests).await;
}

/// Pages by offset would skip a row for each one that leaves the filter.
#[tokio::test]
async fn pages_miss_no_row_while_others_write() {
    let create =
        "create table line (name text, n int, open bool default true, pad text, primary key (name, n));
                  insert into line select name, n, true, repeat('x', n * 10)
                    from unnest(array['', 'a/b', 'c&d=%2F+', 'ä']) name, generate_series(1, 9) n";
    let mut config = Config::default();
    config.max_value = 100;
    let mut served = ServedTables::start_with(&[create], &["line:fence=billing"], config).await;
    let (mut next, mut seen) = (
        Some("/v1/fences/billing/tables/line?open=is.true&limit=4".to_owned()),
        Vec::new(),
    );
    while let Some(path) = next {
        let page = served.client.get(&path).await.expect(200);
        assert!(page.body.len() <= 402, "{page:?}");
        for row in page.json().as_array().unwrap() {
            let (name, n) = (row["name"].as_str().unwrap(), &row["n"]);
            served
                .sql
                .must(&format!(
                    "update line set open = false where name = '{name}' and n = {n}"
                ))
                .await;
            seen.push(format!("{name}{n}"));
        }
        next = page
            .header("link")
            .map(|link| link[1..].strip_suffix(">; rel=\"next\"").unwrap().to_owned());
    }
    let all = "select string_agg(name || n, ' ' order by name, n) from line";
    assert_eq!(seen.join(" "), served.sql.text(all).await);
}

#[tokio::test]
async fn view_is_served_for_reading_by_the_key_that_the_operator_names() {
    let create = "create view unpaid as select id, ledger, note from invoice where paid is not true;
                  create view by_ledger as select * from invoice";
    let tables = [
        "unpaid:key=id:fence-column=ledger",
        "by_ledger:key=ledger:fence=billing",
        "invoice:fence=billing",
    ];
    let served = ServedTables::start(&[INVOICES, create], &tables).await;
    let requests = r#"
        GET billing/tables/unpaid?select=id -> 200 | = [{"id": 1}, {"id": 9}]
        GET billing/tables/unpaid/1 -> 200 | {"note": "a,b"}
        GET billing/tables/unpaid/(2|3) -> 404 row-not-found
        (PUT|PATCH|DELETE) billing/tables/unpaid/1 | token: $t | {}
        POST billing/tables/unpaid | token: $t | ({}|[]) -> 403 not-allowed
        # A page that ends between two rows with one key would lose the second.
        GET billing/tables/by_ledger(?limit=1|/billing) -> 409 row-refused
        GET /v1/served -> 200 | {"tables": [{"name": "unpaid", "fence_column": "ledger", "read_only": true},
            {"name": "by_ledger"}, {"name": "invoice", "fence": "billing", "read_only": false}], "functions": []}
    "#;
    served.as_holder(requests).await;
}

#[tokio::test]
async fn pages_in_any_order_have_the_rows_of_order_by() {
    let create = r#"
        alter database postgres set timezone = 'Asia/Tokyo';
        create table task (id int primary key, due timestamptz, "a.b" text, rank real not null, "order" int);
        insert into task select n, timestamptz '2026-12-27Z' + nullif(n % 4, 0) * interval '1.000001 s',
                                (array['', null, ':', 'x/y%'])[n % 5], n % 3 / 10.0, n
                           from generate_series(1, 20) n"#;
    let mut served = ServedTables::start(&[create], &["task:fence=billing"]).await;
    for (order, clause) in [
        ("id.desc", "id desc"),
        ("rank", "rank"),
        ("rank.desc,id.desc", "rank desc, id desc"),
        ("due,rank.desc", "due, rank desc"),
        ("due.desc,%22a.b%22.nullsfirst", r#"due desc, "a.b" nulls first"#),
        (
            "%22a.b%22.desc.nullslast,due.asc",
            r#""a.b" desc nulls last, due"#,
        ),
        ("gt.0", "id"),
    ] {
        let path = format!("billing/tables/task?order={order}&select=id&limit=3");
        let seen = ids_of_pages(&served.client, &path).await;
        let all = format!("select string_agg(id::text, ' ' order by {clause}, id) from task");
        assert_eq!(seen, served.sql.text(&all).await, "{order}");
    }
    let requests = "GET billing/tables/task?order=(colour|due&after=1|due&after=x/1) -> 422 row-invalid";
    served.client.exchange([], requests).await;
}

#[tokio::test]
async fn filter_uses_the_partial_index_of_its_literal() {
    let create = "
        alter database postgres set timezone = 'Asia/Tokyo';
        create type state as enum ('open', 'done');
        create table task (id int primary key, state state, due timestamptz);
        insert into task select n, 'done', '2020-01-01Z' from generate_series(1, 5000) n;
        insert into task values (0, 'open', '2026-12-27Z');
        create index open_tasks on task (id) where state = 'open';
        create index new_tasks on task (id) where due >= '2026-12-27Z';
        analyze task;
        create view scanned as select *, pg_stat_get_xact_numscans('open_tasks'::regclass) > 0 as by_state,
                                         pg_stat_get_xact_numscans('new_tasks'::regclass) > 0 as by_due from task";
    let served = ServedTables::start(&[create], &["scanned:key=id:fence=billing"]).await;
    let requests = r#"
        GET billing/tables/scanned?state=in.(open) -> 200 | [{"id": 0, "by_state": true, "by_due": false}]
        GET billing/tables/scanned?due=gte.2026-12-27 -> 200 | [{"id": 0, "by_due": true}]
        GET billing/tables/scanned?state=eq.%27%5C%00%C3%A4 -> 422 row-invalid | {"column": "state"}
    "#;
    served.client.exchange([], requests).await;
}

#[tokio::test]
async fn order_of_the_most_columns_has_all_rows() {
    let names = Vec::from_iter((0..32).map(|n| format!("c{n}")));
    // Each row differs from the others in a single column.
    let value = |n| format!("case when id / 3 = {n} then nullif(id % 3 * 2, 4) else 1 end as c{n}");
    let create = format!(
        "create table wide as select id, {} from generate_series(0, 99) id;
         alter table wide add primary key (id)",
        Vec::from_iter((0..32).map(value)).join(", ")
    );
    let mut served = ServedTables::start(&[&create], &["wide:fence=billing"]).await;
    let order = names.join(",");
    let path = format!("billing/tables/wide?select=id&limit=3&order={order}");
    let all = format!("select string_agg(id::text, ' ' order by {order}, id) from wide");
    assert_eq!(
        ids_of_pages(&served.client, &path).await,
        served.sql.text(&all).await
    );
}

#[tokio::test]
async fn pages_have_the_nulls_that_not_null_lets_pass() {
    let create = "
        create table parent (id int primary key, due int);
        create table child () inherits (parent);
        insert into parent values (1, 20), (2, 10);
        insert into child values (3, null), (4, null);
        create table unchecked (like parent including all);
        insert into unchecked table parent;
        -- Postgres 18 has closed one way to such rows, and opened another.
        do $$ begin
            if current_setting('server_version_num')::int < 180000 then
                alter table only parent alter due set not null;
            else
                execute 'alter table unchecked add not null due not valid';
            end if;
        end $$";
    let served = ServedTables::start(&[create], &["parent:fence=billing", "unchecked:fence=billing"]).await;
    for table in ["parent", "unchecked"] {
        for (order, ids) in [("due", "2 1 3 4"), ("due.desc,id.desc", "4 3 1 2")] {
            let path = format!("billing/tables/{table}?limit=1&order={order}");
            assert_eq!(ids_of_pages(&served.client, &path).await, ids, "{path}");
        }
    }
}

#[tokio::test]
async fn fence_has_only_the_rows_that_spell_its_name() {
    let create = "
        create collation blind (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        create table by_text (id int primary key, tenant text collate blind);
        create table by_int (tenant int2, id int, primary key (tenant, id));
        create table by_uuid (id int primary key, tenant uuid);
        insert into by_text values (1, 'a'), (2, 'A');
        insert into by_int values (7, 1), (7, 2), (-7, 3), (8, 4);
        insert into by_uuid values (1, 'a0000000-0000-0000-0000-000000000000')";
    let tables = ["by_text", "by_int", "by_uuid"].map(|table| format!("{table}:fence-column=tenant"));
    let served = ServedTables::start(&[create], &tables.each_ref().map(String::as_str)).await;
    let requests = r#"
        GET a/tables/by_text?select=id
        GET 7/tables/by_int?select=id&limit=1&after=6/9
        GET a0000000-0000-0000-0000-000000000000/tables/by_uuid?select=id -> 200 | = [{"id": 1}]
        GET 7/tables/by_int?select=id&after=7/1 -> 200 | = [{"id": 2}]
        GET -7/tables/by_int?select=id -> 200 | = [{"id": 3}]
        GET 7/tables/by_int?after=8/0 -> 200 | = []
        GET (07|+7)/tables/by_int
        GET (A0000000-0000-0000-0000-000000000000|a0000000000000000000000000000000)/tables/by_uuid
        -> 403 fence-mismatch
        GET (70000|billing)/tables/(by_int|by_uuid) -> 422 row-invalid
    "#;
    served.client.exchange([], requests).await;
}

/// A view that shows how many of its lists the session has prepared.
const PREPARED: &str = "
    create view listed as
    select *, (select count(*) from pg_prepared_statements where statement like '%public.listed%') as prepared
      from invoice";

#[tokio::test]
async fn lists_of_many_values_leave_few_prepared_statements() {
    let create = "
        create table event (id int primary key) partition by hash (id);
        do $$ begin for n in 0..19 loop
            execute format('create table event_%s partition of event
                            for values with (modulus 20, remainder %1$s)', n);
        end loop; end $$;
        create view recent as table event;
        create view prepared as
        select word, (select count(*) from pg_prepared_statements where strpos(statement, word) > 0)
          from unnest(array['public.recent', 'update']) word";
    let tables = [
        "invoice:fence=billing",
        "recent:key=id:fence=billing",
        "prepared:key=word:fence=billing",
    ];
    let served = ServedTables::on_one_session(&[INVOICES, create], &tables).await;
    let requests = r#"
        PATCH billing/tables/invoice/1 | token: $t | {"paid": true}
        GET billing/tables/recent?id=gt.(0|1|2|3|4|5)
        GET billing/tables/invoice?id=eq.(0|1|2|3|4)(0|1|2|3|4)(0|1|2|3|4) -> 200
        GET billing/tables/prepared/public.recent -> 200 | {"count": 2}
        GET billing/tables/prepared/update -> 200 | {"count": 1}
    "#;
    served.as_holder(requests).await;
}

#[tokio::test]
async fn repeated_filter_is_prepared_once() {
    let served =
        ServedTables::on_one_session(&[INVOICES, PREPARED], &["listed:key=id:fence-column=ledger"]).await;
    let requests = r#"
        GET billing/tables/listed?paid=eq.false(|||) -> 200 | [{"id": 1, "prepared": 1}]
        GET billing/tables/listed?paid=eq.false&after=(0|-1|-2) -> 200 | [{"id": 1, "prepared": 2}]
        GET billing/tables/listed?paid=eq.false&note=neq.$x3000 -> 200 | [{"id": 1, "prepared": 2}]
    "#;
    served.client.exchange([], requests).await;
}

#[tokio::test]
async fn repeated_filter_has_the_present_meaning_of_its_value() {
    let create = "create type state as enum ('open', 'done');
                  create table task (id int primary key, state state, due timestamp);
                  insert into task values (1, 'open'), (2, 'done')";
    let mut served = ServedTables::start(&[create], &["task:fence=billing"]).await;
    let list =
        async |filter: &str| ids_of_pages(&served.client, &format!("billing/tables/task?{filter}")).await;
    assert_eq!(list("due=lt.Now").await, "");
    served
        .sql
        .must("update task set due = now() at time zone 'UTC' where id = 1")
        .await;
    assert_eq!(list("due=lt.Now").await, "1");

    assert_eq!(list("state=eq.open").await, "1");
    let rename =
        "alter type state rename value 'open' to 'new'; alter type state rename value 'done' to 'open'";
    served.sql.must(rename).await;
    eventually(CONDITION_TIMEOUT, async || list("state=eq.open").await == "2").await;
}

#[tokio::test]
async fn link_that_could_not_be_followed_is_an_error() {
    let create = "create table note (id int primary key, body text);
                  insert into note values (1, repeat('a', 50000)), (2, repeat('b', 70000)), (3, 'c')";
    let served = ServedTables::start(&[create], &["note:fence=billing"]).await;
    let requests = r#"
        GET billing/tables/note?order=body&select=id&limit=1 -> 200 | link: *aaa*
        GET billing/tables/note?order=body&select=id&limit=1 | cookie: $x20000
        GET billing/tables/note?order=body&select=id&limit=2
        -> 403 not-allowed | {"detail": "the URL of the next*"}
        GET billing/tables/note?order=body&select=id -> 200 | link:
    "#;
    served.client.exchange([], requests).await;
}

#[tokio::test]
async fn log_has_no_value_of_a_filter() {
    // sqlx warns of a statement that takes a second.
    let slow = "create view slow as select * from invoice where (select pg_sleep(1.1)) is not null";
    let served = ServedTables::start(&[INVOICES, slow], &[]).await;
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &served.backend.url]);
    command.arg("--table=slow:key=id:fence=billing,invoice:fence=billing");
    command.env("FENCEGATE_LOG", "trace");
    let (mut process, client) = program.serve(command).await;
    let requests = "
        GET billing/tables/(slow|invoice)?note=neq.s3cr3t -> 200
        GET billing/tables/invoice?(id=eq.s3cr3t|after=s3cr3t|data=eq.%22s3cr3t%22) -> 422 row-invalid
        GET billing/tables/invoice?note=s3cr3t -> 400 query-malformed
    ";
    client.exchange([], requests).await;
    process.terminate().await;
    let log = process.log();
    assert!(log.contains("row-invalid"), "{log}");
    assert_eq!(log.lines().find(|line| line.contains("s3cr3t")), None);
}
