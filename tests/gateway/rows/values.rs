//! Values make the round trip exactly, or are refused by the name of their column. No text becomes SQL.

use serde_json::json;
use testkit::gateway::encode;

use super::{ServedTables, on_both_paths};

on_both_paths! {
    every_usual_type_makes_the_round_trip
    value_that_does_not_fit_is_named_by_its_column
    names_and_values_stay_text
    value_that_would_be_misread_is_refused
}

const TYPES: &str = "create type mood as enum ('calm', 'wild'); create type pair as (a int, b text);
                     create domain code as varchar(3) not null default 'abc' check (value <> 'bad');
                     create domain words as text[]; create type parcel as (pairs pair[], data jsonb);";

/// A type, a value in JSON, and its text in Postgres.
const VALUES: &[(&str, &str, &str)] = &[
    ("bigint", "-9223372036854775807", "-9223372036854775807"),
    (
        "numeric",
        "12345678901234567890123.4567890100",
        "12345678901234567890123.4567890100",
    ),
    ("numeric", r#""NaN""#, "NaN"),
    ("float8", "0.30000000000000004", "0.30000000000000004"),
    ("real", r#""-Infinity""#, "-Infinity"),
    ("boolean", "false", "false"),
    ("text", r#""it's \"ä\" \\ 🦀\n""#, "it's \"ä\" \\ 🦀\n"),
    ("text", r#""null""#, "null"),
    ("text", r#""""#, ""),
    (
        "timestamptz",
        r#""2026-11-30T23:59:59.999999+00:00""#,
        "2026-11-30 23:59:59.999999+00",
    ),
    ("timestamp", r#""infinity""#, "infinity"),
    ("date", r#""2024-02-29""#, "2024-02-29"),
    ("timetz", r#""12:00:00.5+05:30""#, "12:00:00.5+05:30"),
    (
        "interval",
        r#""1 mon -2 days +03:00:00""#,
        "1 mon -2 days +03:00:00",
    ),
    (
        "uuid",
        r#""6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5""#,
        "6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5",
    ),
    ("jsonb", r#"{"a": [1.10, null]}"#, r#"{"a": [1.10, null]}"#),
    ("jsonb", r#""[1]""#, r#""[1]""#),
    ("json", r#"{"b":1,  "a":1e400}"#, r#"{"b":1,  "a":1e400}"#),
    (
        "bigint[]",
        "[[1,null],[9007199254740993,4]]",
        "{{1,NULL},{9007199254740993,4}}",
    ),
    ("text[]", r#"["a,b","NULL",""]"#, r#"{"a,b","NULL",""}"#),
    ("words", r#"[["a",null],["b","c"]]"#, "{{a,NULL},{b,c}}"),
    ("jsonb[]", r#"[1,{"a": 2}]"#, r#"{1,"{\"a\": 2}"}"#),
    (
        "parcel",
        r#"{"pairs":[{"a":1,"b":null}],"data":[7]}"#,
        r#"("{""(1,)""}",[7])"#,
    ),
    ("mood[]", "[]", "{}"),
    ("bytea", r#""\\x00ff5c""#, r"\x00ff5c"),
    ("mood", r#""wild""#, "wild"),
    ("pair", r#"{"a":1,"b":"x y"}"#, r#"(1,"x y")"#),
    ("int4range", r#""[1,5)""#, "[1,5)"),
    ("inet", r#""10.0.0.0/8""#, "10.0.0.0/8"),
];

async fn every_usual_type_makes_the_round_trip(triggers: &str) {
    let list = |item: &dyn Fn(usize, &str, &str) -> String| {
        let items = VALUES
            .iter()
            .enumerate()
            .map(|(n, (kind, json, _))| item(n, kind, json));
        items.collect::<Vec<_>>().join(",")
    };
    let columns = list(&|n, kind, _| format!("c{n} {kind}"));
    // Postgres would print too few digits of a float.
    let create = format!(
        "create table sample (id int primary key, code code, {columns});
         alter database postgres set extra_float_digits = 0"
    );
    let mut served = ServedTables::start(&[TYPES, &create, triggers], &["sample:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    let path = "/v1/fences/billing/tables/sample/1";
    let values = list(&|n, _, json| format!(r#""c{n}":{json}"#));
    let nulls = list(&|n, _, _| format!(r#""c{n}":null"#));
    for (method, status, columns) in [
        ("PUT", 201, &values),
        ("PATCH", 200, &nulls),
        ("PATCH", 200, &values),
    ] {
        let write = served.client.request(method, path).token(&token);
        let written = write.body(format!("{{{columns}}}")).await.expect(status);
        let read = served.client.get(path).await.expect(200);
        assert_eq!(read.text(), format!(r#"{{"id":1,"code":"abc",{columns}}}"#));
        assert_eq!(read.etag(), written.etag());
    }
    for (n, (_, _, text)) in VALUES.iter().enumerate() {
        assert_eq!(
            served.sql.text(&format!("select c{n}::text from sample")).await,
            *text
        );
    }
}

async fn value_that_does_not_fit_is_named_by_its_column(triggers: &str) {
    let create = "
        create extension hstore; create extension ltree;
        create table sample (id int primary key, n smallint, price numeric(4, 2), short varchar(3), code code,
                             mood mood, list int[], at timestamptz, tags text[], codes code[], words words,
                             bytes bytea, pair pair, parcel parcel, titles hstore, path ltree, search tsvector,
                             twice int generated always as (n * 2) stored);
        insert into sample values (1, 1);
        create table coded (code code primary key, n int); insert into coded values ('abc', 1)";
    let tables = ["sample:fence=billing", "coded:fence=billing"];
    let mut served = ServedTables::start(&[TYPES, create, triggers], &tables).await;
    let requests = r#"
        (GET|PUT|PATCH|DELETE) billing/tables/sample/%00 | token: $t | {"n": 2}
        -> 422 row-invalid | {"column": "id", "detail": "*NUL*"}
        (GET|PUT|PATCH|DELETE) billing/tables/sample/(seven|1.5|99999999999) | token: $t | {"n": 2}
        -> 422 row-invalid | {"detail": "column \"id\": *"}

        # A long key is not cut off.
        (GET|PATCH) billing/tables/coded/abcd | token: $t | {"n": 2} -> 404 row-not-found
        PUT billing/tables/coded/abcd | token: $t | {"n": 2}
        -> 422 row-invalid | {"detail": "column \"code\": *"}
    "#;
    let token = served.as_holder(requests).await;
    for (column, value) in [
        ("n", json!("many")),
        ("n", json!(1.5)),
        ("n", json!(40_000)),
        ("n", json!({"a": 1})),
        ("price", json!(100)),
        ("short", json!("abcd")),
        ("short", json!(1)),
        ("short", json!([])),
        ("short", json!("\0")),
        ("code", json!("bad")),
        ("code", json!(null)),
        ("mood", json!("sad")),
        ("list", json!(["a"])),
        ("list", json!(1)),
        ("tags", json!(["a", 1])),
        ("tags", json!([{"a": 1}])),
        ("tags", json!(["a", ["b"]])),
        ("tags", json!([["a"], [["b"]]])),
        ("tags", json!([["a"], [true]])),
        ("codes", json!([1])),
        ("words", json!([1])),
        ("bytes", json!(255)),
        ("bytes", json!([0, 255])),
        ("pair", json!({"a": 1, "b": 2})),
        ("pair", json!({"a": 1, "c": "lost"})),
        ("parcel", json!({"pairs": [{"b": 2}]})),
        ("at", json!("2026-02-30")),
        ("at", json!(1_798_320_101)),
        ("at", json!("1798320101000")),
        ("titles", json!("Start")),
        ("titles", json!({"de": 1})),
        ("path", json!("site..start")),
        ("search", json!("opens: 10")),
        ("twice", json!(3)),
        ("unknown", json!(1)),
        ("ctid", json!("(0,1)")),
    ] {
        for (method, key) in [("PATCH", 1), ("PUT", 2)] {
            let mut body = json!({"price": 1, "mood": "calm"});
            body[column] = value.clone();
            let write = served
                .client
                .request(method, &format!("/v1/fences/billing/tables/sample/{key}"));
            let problem = write
                .token(&token)
                .body(body.to_string())
                .await
                .problem(422, "row-invalid");
            let detail = problem["detail"].as_str().unwrap();
            assert!(
                detail.contains(&format!("column \"{column}\"")),
                "{body}: {detail}"
            );
            assert_eq!(problem["column"], column);
        }
    }
    assert_eq!(served.rows("sample").await, "(1,1,,,abc,,,,,,,,,,,,,2)");
    assert_eq!(served.rows("coded").await, "(abc,1)");
}

async fn names_and_values_stay_text(triggers: &str) {
    let create =
        r#"create table "Odd table" (t text primary key, "a""b'; --" text, "$1" text, written text)"#;
    let mut served = ServedTables::start(&[create, triggers], &["Odd table:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    let text = r#"'); delete from "Odd table"; -- $2 \"#;
    let path = format!("/v1/fences/billing/tables/Odd%20table/{}", encode(text));
    let row = json!({"t": text, "a\"b'; --": text, "$1": text, "written": text});
    for status in [201, 200] {
        let write = served.client.request("PUT", &path).token(&token);
        write.body(row.to_string()).await.expect(status);
        assert_eq!(served.client.get(&path).await.json(), row);
    }
    let write = served.client.request("PATCH", &path).token(&token);
    write
        .body(json!({text: "x"}).to_string())
        .await
        .problem(422, "row-invalid");
    assert_eq!(served.sql.text(r#"select t from "Odd table""#).await, text);
}

async fn value_that_would_be_misread_is_refused(triggers: &str) {
    let create = r#"
        create table account (id int primary key, settings jsonb, term interval day, n int,
                              twice int generated always as (n * 2) stored);
        insert into account values (1, '{"a": 1}', null, 1)"#;
    let mut served = ServedTables::start(&[create, triggers], &["account:fence=billing"]).await;
    let requests = r#"
        PATCH billing/tables/account/1 | token: $t | content-type: application/merge-patch+json
            | {"settings": {"b": 2}} -> 422 row-invalid | {"column": "settings"}
        # The caller has read `twice` before it changed `n`.
        PATCH billing/tables/account/1 | token: $t | {"term": 5, "n": 2, "twice": 2} -> 200
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("account").await, r#"(1,"{""a"": 1}","5 days",2,4)"#);
}

#[tokio::test]
async fn json_column_keeps_its_text_unless_a_parser_sees_a_change() {
    let create = "create table page (id int primary key, data json)";
    let mut served = ServedTables::start(&[create], &["page:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    for (stored, sent, is_kept) in [
        (
            r#"{"a": "Z\u00fcrich", "b": [null, "\null"]}"#,
            r#"{"a":"Zürich","b":[null,"\null"]}"#,
            true,
        ),
        (r#""\ud83e\udd80""#, r#""🦀""#, true),
        ("null", "null", true),
        (r#"{"a": null, "b": 1}"#, r#"{"b": 1, "a": null}"#, false),
        ("[null]", "[true]", false),
        ("[1.0]", "[1]", false),
        (r#"["a b"]"#, r#"["ab"]"#, false),
        (r#"["\u0000"]"#, "[1e999999]", false),
    ] {
        for (method, path) in [("PUT", "page/1"), ("PATCH", "page/1"), ("POST", "page")] {
            served
                .sql
                .must(&format!(
                    "delete from page; insert into page values (1, '{stored}')"
                ))
                .await;
            let request = served
                .client
                .request(method, &format!("/v1/fences/billing/tables/{path}"));
            let request = request
                .token(&token)
                .header("prefer", "resolution=merge-duplicates");
            request
                .body(format!(r#"{{"id": 1, "data": {sent}}}"#))
                .await
                .expect(200);
            let expected = if is_kept { stored } else { sent };
            assert_eq!(
                served.sql.text("select data from page").await,
                expected,
                "{method}"
            );
        }
    }
}
