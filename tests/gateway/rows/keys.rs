//! A key is a value of its column's type, however the path and the body spell it.

use testkit::gateway::encode;

use super::{ServedTables, on_both_paths};

on_both_paths! {
    row_is_written_back_as_it_was_read
    fence_column_accepts_every_spelling_of_the_fence
    put_inserts_no_row_under_another_key
}

/// A type, a key as in a path, and another key in JSON.
const KEYS: &[(&str, &str, &str)] = &[
    ("timestamptz", "2026-11-30 13:00+01", r#""2026-11-30T13:00:00Z""#),
    ("timestamp", "2026-11-30", r#""2026-11-30T00:00:00.000001""#),
    ("interval", "90 minutes", r#""01:30:01""#),
    (
        "uuid",
        "6F1C1E1C-35A0-4B0E-9D0C-0D7C3AD3F7A5",
        r#""6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a6""#,
    ),
    ("numeric(4, 2)", "1.5", "1.51"),
    ("bigint", "09007199254740993", "9007199254740992"),
    ("boolean", "t", "false"),
    ("char(4)", "ab", r#""AB""#),
    ("text collate caseless", "AB", r#""AC""#),
    ("bytea", r"\x00FF", r#""\\x00fe""#),
    ("inet", "10.0.0.1/32", r#""10.0.0.1/8""#),
    ("int[]", "{1,2}", "[2,1]"),
    ("pair", "(1,a)", r#"{"a":1,"b":"b"}"#),
    ("jsonb", r#"{"a":1}"#, r#"{"a":2}"#),
    ("jsonb", "1", r#""1""#),
];

async fn row_is_written_back_as_it_was_read(triggers: &str) {
    let mut create = String::from(
        "create type pair as (a int, b text);
         create collation caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);",
    );
    let mut tables = Vec::new();
    for (n, (kind, ..)) in KEYS.iter().enumerate() {
        create += &format!("create table t{n} (k {kind} primary key, n int);");
        tables.push(format!("t{n}:fence=billing"));
    }
    let tables: Vec<_> = tables.iter().map(String::as_str).collect();
    let served = ServedTables::start(&[&create, triggers], &tables).await;
    let token = served.client.acquire("billing").await;
    let write = |method, path: &str, body| served.client.request(method, path).token(&token).body(body);
    for (n, (kind, key, other)) in KEYS.iter().enumerate() {
        let table = format!("/v1/fences/billing/tables/t{n}");
        let path = format!("{table}/{}", encode(key));
        let read = async |path: &str| served.client.get(path).await.expect(200).text();
        write("PUT", &path, r#"{"n":1}"#.to_owned()).await.expect(201);
        let first = read(&path).await;
        let with = |n: u8| first.replace(r#""n":1"#, &format!(r#""n":{n}"#));
        for (method, n) in [("PUT", 2), ("PATCH", 3)] {
            write(method, &path, with(n)).await.expect(200);
            let moved = write(method, &path, format!(r#"{{"k":{other},"n":9}}"#)).await;
            let problem = moved.problem(422, "row-invalid").to_string();
            assert!(
                problem.contains("differs from the row's key"),
                "{kind}: {problem}"
            );
            assert_eq!(read(&path).await, with(n), "{kind}");
        }
        write("DELETE", &path, String::new()).await.expect(204);
        write("PUT", &path, format!(r#"{{"k":{other}}}"#))
            .await
            .expect(422);
        write("PUT", &path, with(4)).await.expect(201);
        assert_eq!(read(&path).await, with(4), "{kind}");

        // The key of a new row leads to it.
        let posted = write("POST", &table, format!(r#"{{"k":{other}}}"#))
            .await
            .expect(201);
        let path = format!("{table}/{}", posted.json()["key"].as_str().unwrap());
        write("PUT", &path, read(&path).await).await.expect(200);
    }
}

async fn fence_column_accepts_every_spelling_of_the_fence(triggers: &str) {
    let create = "create table seat (id int primary key, tenant uuid, n int);
                  create table desk (id int, tenant int, n int, primary key (tenant, id))";
    let tables = ["seat:fence-column=tenant", "desk:fence-column=tenant"];
    let mut served = ServedTables::start(&[create, triggers], &tables).await;
    let requests = r#"
        POST $lower/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        PUT $lower/tables/seat/1 | token: $t | {"tenant": "$upper", "n": 1}
        POST $lower/tables/seat | token: $t | {"id": 2, "tenant": "$upper"} -> 201
        (PUT|PATCH) $lower/tables/seat/1 | token: $t | {"tenant": "$upper", "n": 2} -> 200
        (PUT|PATCH) $lower/tables/seat/(1|3) | token: $t | {"tenant": ("$other"|null), "n": 9}
        -> 403 fence-mismatch
        PATCH $lower/tables/seat/1 | token: $t | {"tenant": "soon", "n": 9}
        -> 422 row-invalid | {"detail": "column \"tenant\" *UUID"}

        # Names of fences are text, so this is another fence.
        POST $upper/lease | {"ttl": "5m"} -> 201 | {"token": "<u>"}
        (PUT|PATCH) $upper/tables/seat/(1|3) | token: $u | {"tenant": "$lower", "n": 9}
        PUT $upper/tables/seat/3 | token: $u | {"tenant": "$upper", "n": 9} -> 403 fence-mismatch

        POST 7/lease | {"ttl": "5m"} -> 201 | {"token": "<s>"}
        PUT 7/tables/desk/7/1 | token: $s | {"tenant": "07", "id": "01", "n": 1} -> 201
        PATCH 7/tables/desk/7/1 | token: $s | {"tenant": "07", "id": "01", "n": 2} -> 200
        PATCH 7/tables/desk/7/1 | token: $s | {"tenant": "07", "id": "02", "n": 9}
        -> 422 row-invalid | {"detail": "column \"id\" differs*"}
        PATCH 7/tables/desk/7/1 | token: $s | {"tenant": "08", "id": "01", "n": 9} -> 403 fence-mismatch
    "#;
    let lower = "6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5".to_owned();
    let (upper, other) = (lower.to_uppercase(), lower.replace('6', "7"));
    let variables = [("lower", &*lower), ("upper", &*upper), ("other", &*other)];
    served.client.exchange(variables, requests).await;
    assert_eq!(served.rows("seat").await, format!("(1,{lower},2) (2,{lower},)"));
    assert_eq!(served.rows("desk").await, "(1,7,2)");
}

async fn put_inserts_no_row_under_another_key(triggers: &str) {
    let create = "create table rate (price numeric(4, 2), at timestamp(0), primary key (price, at))";
    let mut served = ServedTables::start(&[create, triggers], &["rate:fence=billing"]).await;
    let requests = r#"
        PUT billing/tables/rate/1.499/2026-11-30 | token: $t | {}
        -> 422 row-invalid | {"detail": "the table would store the key price/at as 1.50/2026-11-30*"}
        PUT billing/tables/rate/1.5/2026-11-30T12:00:00.6 | token: $t | {}
        -> 422 row-invalid | {"detail": "*12:00:01*"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("rate").await, "");
}
