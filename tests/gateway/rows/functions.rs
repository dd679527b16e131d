//! Calls of the functions that `--function` names.

use testkit::{Backend, gateway::Program};

use super::{INVOICES, ServedTables};

const FUNCTIONS: &str = r#"
    select fencegate.protect('invoice', fence => 'billing');
    create function pay(id int, note text default 'paid') returns invoice language plpgsql as $$
    declare result invoice; begin
        update invoice i set paid = true, note = i.note || ' ' || pay.note where i.id = pay.id returning * into result;
        if not found then raise 'invoice % does not exist', id using errcode = 'undefined_object'; end if;
        if note = 'late' then raise 'too late'; end if;
        return result;
    end $$;
    create function clear() returns void language sql as 'update invoice set note = null';
    create function "AddUp"(variadic numbers int[], out total int, out at timestamptz)
        language sql as $$ select sum(n), timestamptz '2026-12-27Z' from unnest(numbers) n $$;
    create function notes("since when" timestamptz, data jsonb) returns table (note text, echo jsonb)
        language sql stable as $$ select note, data from invoice where "since when" = '2026-12-27Z' $$;
    create function nothing() returns int return null::int;
    create function long() returns text language sql as $$ update invoice set note = 'x' returning repeat(note, 5000000) $$;"#;

#[tokio::test]
async fn function_is_called_under_the_fence_with_named_arguments() {
    let functions =
        ["pay", "clear", "AddUp", "notes", "nothing", "long"].map(|name| format!("{name}:fence=billing"));
    let functions = functions.each_ref().map(String::as_str);
    let mut served = ServedTables::with_functions(&[INVOICES, FUNCTIONS], &[], &functions).await;
    let requests = r#"
        POST billing/functions/pay | token: $t | idempotency-key: k | {"id": 7}
        -> 200 | idempotency-replayed: | = {"id": 7, "paid": true, "note": "first paid"}
        POST billing/functions/pay | token: $t | idempotency-key: k | {"id": 7}
        -> 200 | idempotency-replayed: true | = {"id": 7, "paid": true, "note": "first paid"}
        POST billing/functions/pay | token: $t | idempotency-key: k | {"id": 8} -> 422 idempotency-key-reused
        POST billing/functions/pay | token: $t | {"note": "'); --", "id": "7"} -> 200 | {"note": "first paid '); --"}
        POST billing/functions/AddUp | token: $t | {"numbers": [1, 2]} -> 200 | = {"total": 3, "at": "2026-12-27T00:00:00+00:00"}
        POST billing/functions/notes | token: $t | {"since when": "2026-12-27", "data": {"a": 1}}
        -> 200 | [{"echo": {"a": 1}}]
        POST billing/functions/notes | token: $t | {"since when": null, "data": null} -> 200 | = []
        POST billing/functions/nothing | token: $t -> 200 | null

        POST billing/functions/pay | token: $t | {"id": 8}
        -> 409 row-refused | {"detail": "invoice 8 does not exist", "sqlstate": "42704"}
        POST billing/functions/pay | token: $t | {"id": 7, "note": "late"} -> 409 row-refused | {"detail": "too late"}
        POST billing/functions/pay | token: $t | ({}|{"id": "seven"}) -> 422 row-invalid | {"column": "id"}
        POST billing/functions/pay | token: $t | {"id": 7, "notes": ""} -> 422 row-invalid | {"column": "notes"}
        POST billing/functions/pay | token: $t | id=7 -> 400 body-malformed | {"detail": "*a form*"}
        POST billing/functions/long | token: $t -> 403 not-allowed
        POST billing/functions/(now|public.pay|addup) | token: $t -> 404 function-not-found
        POST other/functions/pay | token: $t | {"id": 7} -> 403 fence-mismatch
        POST billing/functions/pay | {"id": 7} -> 428 token-required
    "#;
    let token = served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, r#"(7,t,"first paid '); --")"#);
    let requests = r#"
        POST billing/functions/clear | token: $t | idempotency-key: (k|k) -> 204
        DELETE billing/lease | token: $t -> 204
        POST billing/functions/pay | token: $t | {"id": 7} -> 412 token-stale
    "#;
    served.client.exchange([("t", &token)], requests).await;
    assert_eq!(served.rows("invoice").await, "(7,t,)");
}

#[tokio::test]
async fn function_that_cannot_be_called_stops_the_start() {
    let backend = Backend::postgres().await;
    let create = "create function twice(n int) returns int return n; create function twice(n text) returns text return n;
                  create function once(n numeric) returns numeric return n;
                  create function unnamed(int) returns int return $1; create procedure steps() language sql as ''";
    backend.session().await.must(create).await;
    let program = Program::new();
    for (function, error) in [
        (
            "missing:fence=a",
            "function missing cannot be served: it does not exist",
        ),
        ("twice:fence=a", "overloaded: twice("),
        ("unnamed:fence=a", "an argument without a name"),
        ("steps:fence=a", "it is a procedure"),
        ("fencegate.force_release:fence=a", "it belongs to fencegate"),
        ("once:fence-argument=n", "it has no argument \"n\" of type"),
        ("now:fence=a", "or to Postgres"),
        ("twice", "FUNCTION:fence=FENCE"),
    ] {
        let run = program.run_line(&format!(
            "serve --listen 127.0.0.1:0 --store {} --function {function}",
            backend.url
        ));
        assert!(
            run.code != Some(0) && run.err.contains(error),
            "{function}: {}",
            run.err
        );
    }
}

#[tokio::test]
async fn fence_of_the_path_becomes_an_argument() {
    // pg_catalog has a function of this name, too.
    let create = "create table fee (tenant int, cents int);
                  create function charge(tenant int, cents int) returns table (total int) language sql
                      as 'insert into fee values (tenant, cents) returning cents'";
    let mut served = ServedTables::with_functions(&[create], &[], &["charge:fence-argument=tenant"]).await;
    let requests = r#"
        POST 7/lease | {"ttl": "5m"} -> 201 | {"token": "<seven>"}
        POST 07/lease | {"ttl": "5m"} -> 201 | {"token": "<alias>"}
        POST 7/functions/charge | token: $seven | ({"cents": 1}|{"tenant": 7, "cents": 1}) -> 200 | = [1]
        POST 7/functions/charge | token: $seven | {"tenant": (8|null), "cents": 2}
        POST 07/functions/charge | token: $alias | {"cents": 2} -> 403 fence-mismatch | {"column": "tenant"}
        POST 8/functions/charge | token: $seven | {"cents": 2} -> 412 token-stale
        POST billing/functions/charge | token: $t | {"cents": 2} -> 422 row-invalid | {"column": "tenant"}
        GET /v1/served -> 200 | {"functions": [{"name": "charge", "fence_argument": "tenant"}]}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("fee").await, "(7,1) (7,1)");
}

#[tokio::test]
async fn function_has_the_settings_of_the_database() {
    let create = "
        alter database postgres set default_transaction_isolation = serializable;
        alter database postgres set lock_timeout = '1min';
        create function settings() returns text[]
            return array[current_setting('transaction_isolation'), current_setting('lock_timeout')]";
    let served = ServedTables::with_functions(&[create], &[], &["settings:fence=billing"]).await;
    let requests = r#"
        POST billing/functions/settings | token: $t | (accept: */*|idempotency-key: k|idempotency-key: k)
        -> 200 | = ["serializable", "1min"]
    "#;
    served.as_holder(requests).await;
}
