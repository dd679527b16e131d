//! Refused writes, lost leases and protected tables.

use regex::Regex;
use serde_json::json;
use testkit::{Backend, Session, eventually, eventually::CONDITION_TIMEOUT, gateway::ClientsFile};

use super::browser::Browser;
use crate::in_process_gateway::{GatewayBackend, InProcessGateway};

#[tokio::test]
async fn first_page_has_the_refusal_of_a_table_for_the_keys_that_may_see_it() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let tables = "create table invoice (); create table ledger (); create table payment (tenant int);
        select fencegate.protect('invoice', mode => 'optional'), fencegate.protect('ledger', 'accounts'),
               fencegate.protect('payment', fence_column => 'tenant', mode => 'report');
        select fencegate.watch_job('export', fencegate.acquire('export', '1 h'))";
    session.must(tables).await;
    let paused = session.acquire("nightly").await;
    session.expire("nightly").await;
    let next = "select fencegate.release('nightly', fencegate.acquire('nightly'), exit_code => 0)";
    session.must(next).await;
    let late = format!(
        "set local fencegate.token = '{}'; insert into invoice default values",
        paused.expose()
    );
    assert_eq!(session.run(&late).await, Err("ZF001".into()));

    let clients = ClientsFile::new([
        ("operator", json!({"*": ["read"]})),
        ("accountant", json!({"accounts": ["read"]})),
    ]);
    let gateway = InProcessGateway::start(&backend.url, None, clients.config(None)).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.sign_in(clients.key("operator")).await;
    for text in [
        "public.invoice\nwrite refused\nThe writer’s token was stale",
        "Jobs whose token has never arrived\nexport\nno token",
        "public.invoice\noptional",
        "public.ledger\nenforce",
        "public.payment\nreport",
        "Only the latest refusal of each protected table is kept.",
    ] {
        browser.shows(text).await;
    }
    let shown_at = browser
        .run("return Date.parse(document.querySelector('time').dateTime) / 1000")
        .await;
    let recorded = "select extract(epoch from at)::bigint from fencegate.latest_table_refusal()";
    assert_eq!(shown_at.to_string(), session.text(recorded).await);
    browser.assert_nothing_is_cut_off().await;
    let metric = format!("\nfencegate_table_refusal_timestamp_seconds {shown_at}\n");
    let operator = gateway.client().with_credential(clients.key("operator"));
    eventually(CONDITION_TIMEOUT, async || {
        operator.get("/metrics").await.text().contains(&metric)
    })
    .await;

    let accountant = gateway.client().with_credential(clients.key("accountant"));
    let overview = accountant.get("/v1/troubles").await.expect(200).json();
    assert_eq!(overview["protected_table_count"], 1);
    for hidden in ["invoice", "payment", "export", "table_refusal"] {
        assert!(!overview.to_string().contains(hidden), "{overview}");
    }
    browser.click("//button[text()='Sign out']").await;
    browser.sign_in(clients.key("accountant")).await;
    let without_token = session.run("insert into ledger default values").await;
    assert_eq!(without_token, Err("ZF003".into()));
    browser
        .shows("public.ledger\nwrite refused\nThe writer had no token")
        .await;
    browser.visit(&accountant, "/#accounts").await;
    browser.shows("Refused by public.ledger").await;
}

#[tokio::test]
async fn each_table_has_its_refusal_in_order_of_time_and_the_job_links_to_it() {
    const TABLES_NOTE: &str = "The log of Postgres has all.";
    let backend = GatewayBackend::postgres().await;
    let mut session = Session::open(&backend.store).await;
    let tables = "create table account (); create table stock ();
        select fencegate.protect(t, mode => 'optional') from unnest('{account,stock}'::regclass[]) t";
    session.must(tables).await;
    let client = backend.client().await;
    let stale = session.acquire("nightly").await;
    session.expire("nightly").await;
    session.acquire("nightly").await;
    let refuse = async |session: &mut Session, table: &str| {
        let token = stale.expose();
        let write = format!("set local fencegate.token = '{token}'; insert into {table} default values");
        assert_eq!(session.run(&write).await, Err("ZF001".into()));
        // As `fencegate run` does when its job has ended.
        let copy = format!(
            "select fencegate.copy_table_refusal('nightly', {})",
            stale.number()
        );
        session.must(&copy).await;
    };

    // The gateway refuses a write between those to the two tables. Their times have whole seconds.
    refuse(&mut session, "account").await;
    let released = client.acquire("billing").await;
    client.release("billing", &released).await.expect(204);
    client.put("billing", "k", &released, "late").await.expect(412);
    session
        .until("select date_trunc('second', now()) > (select max(at) from fencegate.rejection)")
        .await;
    refuse(&mut session, "stock").await;

    let browser = Browser::open(&client).await;
    let names = async |card| {
        let rows = browser.rows(card).await;
        Vec::from_iter(rows.iter().map(|row| row.lines().next().unwrap().to_owned()))
    };
    for path in ["/", "/?list=troubles"] {
        browser.visit(&client, path).await;
        browser.shows(TABLES_NOTE).await;
        assert_eq!(
            names("Refused writes").await,
            ["public.stock", "billing", "public.account"]
        );
    }
    browser.assert_nothing_is_cut_off().await;
    browser.enter("search", "nightly").await;
    eventually(CONDITION_TIMEOUT, async || {
        names("Refused writes").await == ["public.stock", "public.account"]
    })
    .await;

    browser.click("//div[contains(., 'lost lease')]/a").await;
    browser.shows("Refused by public.stock").await;
    let rows = names("Refused and reported writes").await;
    assert!(rows[1].starts_with("Refused by public.account"), "{rows:?}");
    browser.shows(TABLES_NOTE).await;
    browser.click("//a[text()='public.account']").await;
    browser.shows("Latest refusal at").await;
    assert_eq!(names("Refused writes").await, ["public.account"]);
    browser.enter("search", "no such name").await;
    browser.shows("No name or holder in this list").await;
    browser.shows(TABLES_NOTE).await;
}

#[tokio::test]
async fn each_incident_has_its_own_holder_and_time() {
    let backends = [GatewayBackend::sqlite().await, GatewayBackend::postgres().await];
    let mut clients = Vec::new();
    for backend in &backends {
        let gateway = backend
            .gateway_with(|config| config.allow_force_release = true)
            .await;
        clients.push(gateway.client());
    }
    let browser = Browser::open(&clients[0]).await;
    for client in &clients {
        let lease = async |label| {
            client
                .lease("billing", json!({"label": label, "ttl": "5m"}))
                .await
                .token()
        };
        let refuse = async |token: &str, total: usize| {
            client.put("billing", "k", token, "late").await.expect(412);
            eventually(CONDITION_TIMEOUT, async || {
                client.get("/v1/rejections").await.json()["rejections"][total - 1].is_object()
            })
            .await;
        };
        let first = lease("holder-a").await;
        let release = client.request("DELETE", "/v1/fences/billing/lease?exit_code=0");
        release.token(&first).await.expect(204);
        refuse(&first, 1).await;
        lease("holder-b").await;
        client.force_release("billing").await.expect(204);

        // The refusal is first the older incident, and then the newer one.
        for total in [1, 2] {
            browser.visit(client, "/?list=troubles").await;
            browser
                .shows("billing\nwrite refused\nThe lease of holder-a had already been released")
                .await;
            browser
                .shows("billing\nforced release\nThe lease of holder-b was ended by")
                .await;
            let times = "return [...document.querySelectorAll('time')].map(time => time.dateTime)";
            let refused_at = &client.get("/v1/rejections").await.json()["rejections"][0]["at"];
            let forced_at = &client.get("/v1/fences/billing/history").await.json()["history"][0]["ended_at"];
            assert_eq!(browser.run(times).await, json!([refused_at, forced_at]));
            refuse(&first, total + 1).await;
        }

        for job in (1..=8).map(|n| format!("job-{n}")) {
            let release = client.request("DELETE", &format!("/v1/fences/{job}/lease?exit_code=1"));
            release.token(&client.acquire(&job).await).await.expect(204);
        }
        browser.visit(client, "/").await;
        browser.shows("billing\nwrite refused").await;
        assert_eq!(browser.rows("Failed and lost leases").await.len(), 8);

        // Each token gets a row of its own.
        let (_, secret) = first.split_once('-').unwrap();
        for number in 100..125 {
            client
                .put("billing", "k", &format!("{number}-{secret}"), "late")
                .await
                .expect(412);
        }
        browser.visit(client, "/#billing").await;
        browser.shows("Only 25 are shown.").await;
        assert_eq!(browser.rows("Refused and reported writes").await.len(), 25);
    }

    let zone = json!({"cmd": "Emulation.setTimezoneOverride", "params": {"timezoneId": "Asia/Tokyo"}});
    browser.send("/goog/cdp/execute", zone).await;
    browser.shows("Times are in the zone Asia/Tokyo.").await;
    let period = Regex::new(r"(?s)^holder-b\n.*:\d\d:\d\d.* GMT\+9 to .*:\d\d:\d\d.* GMT\+9").unwrap();
    let rows = browser.rows("Timeline").await;
    assert!(period.is_match(&rows[0]), "{rows:?}");
    browser.assert_nothing_is_cut_off().await;
}

#[tokio::test]
async fn lost_lease_keeps_its_card_after_refusals_of_eight_other_fences() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let mut session = Session::open(&backend.store).await;
    session.acquire("billing").await;
    session.expire("billing").await;
    session.acquire("billing").await;
    for fence in (1..=8).map(|n| format!("order-{n}")) {
        let token = client.acquire(&fence).await;
        client.release(&fence, &token).await.expect(204);
        client.put(&fence, "k", &token, "late").await.expect(412);
    }
    let browser = Browser::open(&client).await;
    eventually(CONDITION_TIMEOUT, async || {
        browser.rows("Refused writes").await.len() == 8
    })
    .await;
    let lost = browser.rows("Failed and lost leases").await;
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert!(lost[0].starts_with("billing\nlease expired"), "{lost:?}");
}

#[tokio::test]
async fn run_that_waits_for_a_hung_job_counts_as_a_waiter() {
    let backend = GatewayBackend::postgres().await;
    let (client, other_gateway) = (backend.client().await, backend.client().await);
    let run = json!({"once_for": "2026-01-01", "ttl": "5m", "wait": "5m"});
    client.lease("nightly", run.clone()).await.expect(201);
    let browser = Browser::open(&client).await;
    let page = async {
        browser.shows("1 client waiting").await;
        browser.visit(&client, "/#nightly").await;
        browser.shows("Waiting\n1 client\n").await;
    };
    tokio::select! {
        () = page => {}
        _ = other_gateway.lease("nightly", run).try_send() => panic!("the second run must wait"),
    }
}

#[tokio::test]
async fn times_of_earlier_days_have_seconds() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let old_lease = "select fencegate.acquire('billing', '1 h');
        update fencegate.current_token set granted_at = '2025-12-24 12:00:37Z'";
    Session::open(&backend.store).await.must(old_lease).await;
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#billing").await;
    browser.shows("Held by").await;
    let since = Regex::new(r"\nSince\n.*:\d\d:37\b").unwrap();
    let text = browser.text().await;
    assert!(since.is_match(&text), "{text}");
    let is_cut_off =
        "const axis = document.querySelector('.axis'); return axis.scrollWidth > axis.clientWidth";
    assert_eq!(browser.run(is_cut_off).await, false);
}

#[tokio::test]
async fn open_overview_follows_a_takeover_and_finds_a_worker() {
    let backends = [GatewayBackend::sqlite().await, GatewayBackend::postgres().await];
    let browser = Browser::open(&backends[0].client().await).await;
    for backend in &backends {
        let client = backend.client().await;
        let lease = |fence, label, ttl| client.lease(fence, json!({"label": label, "ttl": ttl}));
        lease("part:1", "Worker-A", "100ms").await.expect(201);
        lease("part:2", "worker-c", "5m").await.expect(201);
        browser.visit(&client, "/").await;
        browser.shows("The lease of Worker-A expired\n").await;
        lease("part:1", "worker-b", "5m").await.expect(201);
        browser
            .shows("The lease of Worker-A expired. Another client took over")
            .await;

        for (search, expected) in [("worker-a", (0, 1)), ("WORKER-B", (1, 0))] {
            browser.enter("search", search).await;
            eventually(CONDITION_TIMEOUT, async || {
                let held = browser.rows("Held locks").await;
                (held.len(), browser.rows("Failed and lost leases").await.len()) == expected
            })
            .await;
        }
    }
}

#[tokio::test]
async fn troubles_are_drawn_without_waiting_for_their_histories() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let incidents = "select fencegate.acquire('part:' || n, '1 h', 'worker-7') from generate_series(1, 300) n;
        update fencegate.current_token set expires_at = now();
        select fencegate.acquire('part:1', '1 h');
        select fencegate.record_rejections('guard', '{c}', '{part:1}', '{stale}', '{1}', '{2}', '{0}', '{1}')";
    let browser = Browser::open(&client).await;
    browser.shows("No lock was acquired yet.").await;
    let delay_histories = "const original = get, delay = Promise.withResolvers();
        window.histories = 0;
        window.resume = delay.resolve;
        get = async (path, query) => {
            if (path.endsWith('/history')) { histories++; await delay.promise; }
            return original(path, query);
        }";
    browser.run(delay_histories).await;
    Session::open(&backend.store).await.must(incidents).await;
    browser.click("//button[text()='Trouble']").await;
    browser.shows("part:1\nwrite refused\nToken 1 refused").await;
    let lost = browser.rows("Failed and lost leases").await;
    assert_eq!(lost.len(), 50);
    assert!(lost.iter().all(|row| row.contains("worker-7")), "{lost:?}");

    browser.run("resume()").await;
    browser
        .shows("part:1\nwrite refused\nThe lease of worker-7 expired")
        .await;
    assert_eq!(browser.run("return histories").await, 1);
}
