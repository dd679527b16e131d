//! A request takes at most four exchanges with Postgres, with or without an idempotency key.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use fencegate_gateway::http::Config;
use testkit::Proxy;

use super::{ServedTables, on_both_paths, serve};

on_both_paths! {
    single_requests_take_few_exchanges
}

/// The message `Sync` alone, which tests an idle connection.
const PING: &[u8] = b"S\0\0\0\x04";

async fn single_requests_take_few_exchanges(triggers: &str) {
    let touch = "
        create function touch() returns trigger language plpgsql as 'begin new.note := now(); return new; end';
        create trigger touch before insert or update on invoice for each row execute function touch();
        create function one() returns int return 1;";
    let mut served = ServedTables::invoices(&format!("{touch}{triggers}")).await;
    let port = served.backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let url = served
        .backend
        .url
        .replace(&port.to_string(), &proxy.addr().port().to_string());
    let mut config = Config::default();
    config.functions = vec![Arc::new("one:fence=billing".parse().unwrap())];
    served.client = serve(&url, &["invoice:fence=billing"], config).await;
    let token = served.client.acquire("billing").await;
    let sent = Arc::new(AtomicUsize::new(0));
    proxy.observe_requests({
        let sent = sent.clone();
        move |bytes| {
            sent.fetch_add(usize::from(bytes != PING), Ordering::Relaxed);
        }
    });
    // The request, and its exchanges without and with a trigger after the row.
    for (request, expected) in [
        ("GET billing/tables/invoice/7 | token: $t -> 200", [1, 1]),
        (
            "GET billing/tables/invoice?paid=eq.false | token: $t -> 200",
            [1, 1],
        ),
        (
            "POST billing/tables/invoice | token: $t | idempotency-key: k$n | {} -> 201",
            [1, 3],
        ),
        (
            "PUT billing/tables/invoice/7 | token: $t | idempotency-key: k$n | prefer: return=representation
             | {} -> 200",
            [1, 4],
        ),
        (
            "POST billing/tables/invoice | token: $t | idempotency-key: k$n | [{}, {}] -> 201",
            [3, 3],
        ),
        (
            "POST billing/functions/one | token: $t | idempotency-key: k$n -> 200",
            [3, 3],
        ),
        (
            "PATCH billing/tables/invoice/7 | token: $t | {\"paid\": true} -> 200",
            [1, 3],
        ),
        (
            "PATCH billing/tables/invoice/7 | token: $t | if-match: * | {\"paid\": true} -> 200",
            [1, 3],
        ),
        ("POST billing/tables/invoice | token: $t | {} -> 201", [1, 3]),
        (
            "PUT billing/tables/invoice/1000$n | token: $t | {} -> 201",
            [2, 4],
        ),
        (
            "PUT billing/tables/invoice/2000$n | token: $t | idempotency-key: k | {} -> 201",
            [2, 4],
        ),
        (
            "DELETE billing/tables/invoice/2000$n | token: $t | idempotency-key: k -> 204",
            [1, 3],
        ),
        ("DELETE billing/tables/invoice/1000$n | token: $t -> 204", [1, 3]),
        (
            "PUT billing/records/k | token: $t | idempotency-key: k$n | {} -> 20*",
            [4, 4],
        ),
        ("PATCH billing/records/k | token: $t | {} -> 200", [4, 4]),
    ] {
        // The first requests prepare statements, and some meet a health check or read the catalog again.
        let mut fewest = usize::MAX;
        for n in 0..12 {
            let request = request.replace("20*", if n == 0 { "201" } else { "200" });
            let before = sent.load(Ordering::Relaxed);
            served
                .client
                .exchange([("t", &token), ("n", &n.to_string())], &request)
                .await;
            fewest = fewest.min(sent.load(Ordering::Relaxed) - before);
        }
        assert_eq!(fewest, expected[usize::from(!triggers.is_empty())], "{request}");
    }
}
