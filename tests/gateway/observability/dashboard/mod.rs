//! The dashboard in Chromium.

mod browser;
mod connections;
mod forced_releases;
mod incidents;
mod navigation;

use regex::Regex;
use serde_json::{Value, json};
use testkit::{
    Backend, Etcd, Postgres, Session,
    backend::etcd_url,
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, assert_json},
};
use tokio::net::TcpListener;

use self::browser::Browser;
use crate::in_process_gateway::{GatewayBackend, InProcessGateway, sqlite_client, sqlite_gateway};

/// Returns the contrast of each kind of badge in both themes, as WCAG defines it.
const BADGE_CONTRASTS: &str = "
    const canvas = document.createElement('canvas').getContext('2d');
    const luminance = colour => {
        canvas.fillStyle = colour;
        canvas.fillRect(0, 0, 1, 1);
        const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map(byte => byte / 255)
            .map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4);
        return 0.05 + 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const contrasts = {};
    for (const theme of ['light', 'dark']) for (const kind of ['plain', 'good', 'warn', 'bad']) {
        document.documentElement.style.colorScheme = theme;
        const badge = document.body.appendChild(document.createElement('span'));
        badge.className = 'badge ' + kind;
        const style = getComputedStyle(badge);
        const ratio = luminance(style.color) / luminance(style.backgroundColor);
        contrasts[theme + ' ' + kind] = Math.max(ratio, 1 / ratio);
    }
    return contrasts";

#[tokio::test]
async fn badges_have_enough_contrast() {
    let browser = Browser::open(&sqlite_client().await).await;
    let contrasts = browser.run(BADGE_CONTRASTS).await;
    for (badge, contrast) in contrasts.as_object().unwrap() {
        assert!(contrast.as_f64().unwrap() >= 4.5, "{badge}: {contrasts}");
    }
}

#[tokio::test]
async fn dashboard_follows_leases_and_refusals() {
    let client = sqlite_client().await;
    let browser = Browser::open(&client).await;
    browser.shows("No lock was acquired yet.").await;
    let lease = || client.lease("billing", json!({"ttl": "5m", "label": "worker-7"}));
    let token = lease().await.expect(201).token();
    let row = Regex::new("billing\nfor [0-9]+ s\nworker-7").unwrap();
    eventually(CONDITION_TIMEOUT, async || row.is_match(&browser.text().await)).await;
    // Of many fences, only the first are shown. With all of them, the page follows changes as well.
    for n in 0..30 {
        client.acquire_for(&format!("a{n}"), "5m").await;
    }
    browser.shows("31 held").await;
    browser.click("//button[text()='Show more']").await;
    browser.shows("a29").await;
    client.release("billing", &token).await.expect(204);
    browser.shows("30 held").await;
    assert!(!browser.text().await.contains("billing"));
    browser.click("//button[text()='Free']").await;
    browser.shows("billing\nfree").await;

    browser.click("//button[text()='Overview']").await;
    browser.enter("search", "none").await;
    browser
        .shows("No name or holder in this list contains “none”.")
        .await;
    browser.enter("search", "LLi").await;
    browser.click("//a[b='billing']").await;
    browser.shows("Lease\nFree").await;
    assert!(!browser.text().await.contains("Records"));
    let next = lease().await.expect(201).token();
    browser.shows("Held by worker-7").await;
    client
        .put("billing", "invoice/7", &next, "paid")
        .await
        .expect(201);
    browser.shows("invoice/7").await;
    client
        .put("billing", "invoice/7", &token, "late")
        .await
        .expect(412);
    browser.shows("Token 1 refused, 2 is current").await;
    browser.click("//a[@aria-label='All fences']").await;
    browser.shows("billing\nwrite refused").await;
    browser.shows("Token 1 refused, 2 is current").await;

    browser.assert_nothing_is_cut_off().await;
    let errors = browser.send("/se/log", json!({"type": "browser"})).await;
    assert_eq!(errors, json!([]));
}

#[tokio::test]
async fn dashboard_asks_for_a_key_and_says_what_it_may_read() {
    let clients = ClientsFile::new([
        ("billing-team", json!({"bill*": ["read"]})),
        ("worker", json!({"*": ["lease"]})),
        ("operator", json!({"*": ["read"]})),
    ]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None)).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.sign_in(" ").await;
    browser.shows("Enter an API key or a JWT.").await;
    browser.sign_in("wrong").await;
    browser.shows("The gateway does not accept this key").await;
    assert_eq!(browser.focused().await, "API key or JWT");
    browser.sign_in(clients.key("operator")).await;
    browser.shows("No lock was acquired yet.").await;
    browser
        .shows("FENCEGATE_API_KEY=your-key fencegate run example")
        .await;
    browser.send("/refresh", json!({})).await;
    browser.shows("Signed in as operator").await;
    browser.shows("sqlite is up").await;

    let worker = gateway.client().with_credential(clients.key("worker"));
    worker.acquire_for("payroll", "5m").await;
    for (name, text) in [
        ("worker", "This key may read no fence."),
        ("billing-team", "No lock that this key may read was acquired yet."),
    ] {
        browser.click("//button[text()='Sign out']").await;
        browser.shows("fencegate key new dashboard --read-only").await;
        browser.sign_in(clients.key(name)).await;
        browser.shows(text).await;
        browser.shows(&format!("Signed in as {name}")).await;
    }
    browser.shows("This key may read only bill*.").await;
    browser.visit(&worker, "/#payroll").await;
    let reader = gateway.client().with_credential(clients.key("billing-team"));
    let refusal = reader.get("/v1/fences/payroll").await.expect(403).json();
    let error = refusal["detail"].as_str().unwrap();
    browser.shows(error).await;
    assert_eq!(browser.text().await.matches(error).count(), 1);
    browser.assert_nothing_is_cut_off().await;
}

#[tokio::test]
async fn held_fence_is_shown_after_many_free_and_reserved_ones() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let mut session = Session::open(&backend.store).await;
    let reserve = "select fencegate.release('invoice:' || n, fencegate.acquire('invoice:' || n, '1 min', \
                   once => '1 h')) from generate_series(1, 1100) n";
    session.must(reserve).await;
    client
        .lease("payroll", json!({"label": "worker-7", "ttl": "5m"}))
        .await
        .expect(201);
    let browser = Browser::open(&client).await;
    browser.shows("1 held\npayroll").await;

    let failed = "select fencegate.release('report', fencegate.acquire('report', '1 min'), exit_code => 3)";
    session.must(failed).await;
    browser.shows("1 failed\nreport\nfailed").await;
}

#[tokio::test]
async fn timeline_shows_a_takeover_and_the_late_write_with_labels_as_text() {
    const LABEL: &str = r#"<img src=x onerror="alert(1)"></title></svg><b>"#;
    let client = sqlite_client().await;
    let (fence, path) = ("<i>billing", "/v1/fences/%3Ci%3Ebilling/lease?exit_code=3");
    let failed = client.lease(fence, json!({"label": "a&amp;b"})).await.token();
    client.request("DELETE", path).token(&failed).await.expect(204);
    let paused = client
        .lease(fence, json!({"label": LABEL, "ttl": "500ms"}))
        .await
        .token();
    let next = json!({"label": "worker-8", "ttl": "5m", "wait": "30s"});
    client.lease(fence, next).await.expect(201);
    client.put(fence, "k", &paused, "late").await.expect(412);

    let browser = Browser::open(&client).await;
    browser
        .shows(&format!(
            "<i>billing\nwrite refused\nThe lease of {LABEL} expired"
        ))
        .await;
    browser.click("//a[b='<i>billing']").await;
    browser.shows("worker-8\ntoken 3\nheld").await;
    browser
        .shows(&format!("{LABEL}\ntoken 2\nexpired, taken over"))
        .await;
    browser.shows("1 write refused").await;
    browser.shows("a&amp;b\ntoken 1\nfailed with exit code 3").await;

    // Positions on the axis, in percent, from left to right. The late write is in the row of its token.
    let script = "const rows = document.querySelectorAll('.holding');
        const x = (row, kind, name) => parseFloat(rows[row].querySelector(kind).getAttribute(name));
        return [x(2, '.bar.failed', 'x1'), x(1, '.bar.expired', 'x1'), x(1, '.bar.expired', 'x2'),
                x(1, '.takeover', 'x1'), x(1, '.refusal', 'x'), x(0, '.bar.held', 'x2')]";
    let mut positions = Vec::<f64>::new();
    // The axis is at least a second long, and the page's clock can be a second behind.
    eventually(CONDITION_TIMEOUT, async || {
        positions = serde_json::from_value(browser.run(script).await).unwrap();
        positions[5] == 100.0
    })
    .await;
    assert!(
        positions.is_sorted() && positions[1] < positions[2],
        "{positions:?}"
    );
    assert_eq!(positions[0], 0.0);
    let markup = browser
        .run("return document.querySelectorAll('img, i').length")
        .await;
    assert_eq!(markup, 0);
    browser.assert_nothing_is_cut_off().await;
    assert_eq!(
        browser.send("/se/log", json!({"type": "browser"})).await,
        json!([])
    );
}

#[tokio::test]
async fn holder_is_shown_whichever_service_granted_the_lease() {
    let backend = GatewayBackend::etcd().await;
    let with_etcd = backend.client().await;
    let without = InProcessGateway::start(&backend.store, None, Default::default())
        .await
        .client();
    with_etcd
        .lease("a", json!({"label": "from-etcd", "ttl": "5m"}))
        .await
        .expect(201);
    without
        .lease("b", json!({"label": "from-postgres", "ttl": "5m"}))
        .await
        .expect(201);
    for client in [&with_etcd, &without] {
        let listed = client.get("/v1/fences?held=true").await.json();
        assert_eq!(listed["fences"].as_array().unwrap().len(), 2, "{listed}");
        for (index, (fence, service)) in [("a", "etcd"), ("b", "postgres")].into_iter().enumerate() {
            let label = format!("from-{service}");
            let expected = json!({"fence": fence, "held": true, "label": label, "lock_service": service});
            assert_json(&listed["fences"][index], &expected);
            let shown = client.get(&format!("/v1/fences/{fence}")).await.json();
            assert_json(&shown, &expected);
            assert_eq!(shown["holder"]["label"], label);
        }
    }
    let browser = Browser::open(&with_etcd).await;
    browser.shows("2 held").await;
    browser.click("//a[b='b']").await;
    browser.shows("Held by from-postgres").await;
}

#[tokio::test]
async fn longest_holder_comes_first_among_10_000_held_ones() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let fences = "select fencegate.acquire('report', '1 h', 'worker-7');
        insert into fencegate.current_token
        select copy.* from fencegate.current_token t, generate_series(1, 10000) n,
               jsonb_populate_record(t, jsonb_build_object('name', 'invoice:' || n,
                                                           'holder', sha256(int4send(n)))) copy;
        update fencegate.current_token set granted_at = granted_at - interval '13 min' where name = 'report'";
    Session::open(&backend.store).await.must(fences).await;
    let browser = Browser::open(&client).await;
    browser
        .shows("10,001 held, the longest first\nreport\nfor 13 min")
        .await;
    browser.enter("search", ":9999").await;
    browser.shows("1 held\ninvoice:9999").await;
}

#[tokio::test]
async fn operator_releases_the_confirmed_lease_and_markup_stays_text() {
    const MARKUP: &str = "<img src=x onerror=alert(1)>&amp;";
    let clients = ClientsFile::new([
        ("ada", json!({"*": ["read", "lease", "write", "admin"]})),
        ("reader", json!({"*": ["read"]})),
    ]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None)).await;
    let client = gateway.client().with_credential(clients.key("ada"));
    let first = client.acquire_for("billing", "10m").await;
    let browser = Browser::open(&client).await;
    let sign_in = async |name| browser.sign_in(clients.key(name)).await;
    let confirm = async || {
        browser.enter("reason", MARKUP).await;
        // Not a click: a refresh may move the button at that moment.
        browser.run("document.querySelector('form button').click()").await;
    };
    let press_button = async || {
        browser.shows("Release by force").await;
        browser.run("document.getElementById('force').click()").await;
    };
    sign_in("reader").await;
    browser.click("//a[b='billing']").await;
    browser.shows("Held by").await;
    assert!(!browser.text().await.contains("Release by force"));
    browser
        .shows("sign in with a key that has the right “admin”")
        .await;

    browser.click("//button[text()='Sign out']").await;
    sign_in("ada").await;
    press_button().await;
    client.release("billing", &first).await.expect(204);
    let second = client
        .lease("billing", json!({"label": "next", "ttl": "10m"}))
        .await
        .token();
    browser.shows("Held by next").await;
    confirm().await;
    browser.shows("the holder has changed").await;
    client.check("billing", &second).await.expect(200);

    press_button().await;
    confirm().await;
    browser.shows(&format!("Forced by ada: {MARKUP}")).await;
    client.put("billing", MARKUP, &second, "late").await.expect(412);
    browser.shows(&format!("key {MARKUP} · from ada")).await;
    assert_eq!(browser.run("return document.images.length").await, 0);
    browser.assert_nothing_is_cut_off().await;
}

#[tokio::test]
async fn failed_and_missing_times_stand_out_and_no_command_fakes_a_success() {
    let client = sqlite_client().await;
    for (day, exit_code) in [(1, 0), (2, 3), (4, 0)] {
        let run = json!({"once_for": format!("2026-01-0{day}"), "ttl": "5m"});
        let token = client.lease("nightly", run).await.token();
        let path = format!("/v1/fences/nightly/lease?exit_code={exit_code}");
        client.request("DELETE", &path).token(&token).await.expect(204);
    }
    let browser = Browser::open(&client).await;
    browser.click("//a[b='nightly']").await;
    browser.shows("✓\n✕\n?\n✓").await;
    browser.shows("Failed: 2026-01-02\nMissing: 2026-01-03").await;
    assert!(!browser.text().await.contains("fencegate run"));
}

#[tokio::test]
async fn reader_sees_which_server_is_down_and_which_job_is_overdue() {
    let (backend, mut etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let stopped_job = "insert into fencegate.schedule values ('nightly', now());
        insert into fencegate.scheduled_run select 'nightly', t, t
          from generate_series(now() - interval '100 h', now() - interval '52 h', '24 h') t";
    backend.session().await.must(stopped_job).await;
    let clients = ClientsFile::new([("reader", json!({"night*": ["read"]}))]);
    let gateway = InProcessGateway::start(&backend.url, Some(&etcd_url(&etcd)), clients.config(None)).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.sign_in(clients.key("reader")).await;
    browser.shows("nightly\noverdue\nLast success 2 d").await;
    browser.shows("✓\n✓\n✓\n?\n?").await;
    browser.shows("etcd is up").await;

    etcd.kill9();
    browser.shows("The lock service etcd is down\nSince").await;
    browser.shows("writes with a current token still work").await;
    assert!(!browser.text().await.contains("127.0.0.1"));
    assert_eq!(
        gateway.client().get("/readyz").await.json()["servers"],
        Value::Null
    );
}

#[tokio::test]
async fn database_without_the_schema_is_not_called_down() {
    let server = Postgres::builder().start().await;
    let (locks, store) = fencegate_gateway::open(&server.url(), None).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let clients = ClientsFile::new([("reader", json!({"*": ["read"]}))]);
    let gateway = InProcessGateway::serve(listener, locks, store.clone(), clients.config(None));
    let browser = Browser::open(&gateway.client()).await;
    browser.sign_in(clients.key("reader")).await;
    browser.shows("The database postgres is not set up").await;
    let text = browser.text().await;
    assert!(
        text.contains("run `fencegate migrate`") && !text.contains("down"),
        "{text}"
    );
    store.migrate().await.unwrap();
    browser.shows("postgres is up").await;
}

#[tokio::test]
async fn page_stays_true_while_it_loads_and_after_a_click() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let jobs = "insert into fencegate.schedule select 'job:' || n, now() from generate_series(1, 30) n;
        insert into fencegate.scheduled_run select fence, t, t
          from fencegate.schedule,
               generate_series(now() - interval '100 h', now() - interval '52 h', '24 h') t;
        select fencegate.release('report', fencegate.acquire('report', '1 h'),
                                 failed => true, exit_code => 0)";
    let mut session = Session::open(&backend.store).await;
    session.must(jobs).await;
    let browser = Browser::open(&client).await;
    browser.shows("31 jobs, 30 overdue, 1 failed").await;

    // Each script runs to its end before an answer arrives, or `hashchange` fires.
    let state = "return [document.body.innerText.includes('Loading'), !!document.querySelector('.good')]";
    eventually(CONDITION_TIMEOUT, async || {
        browser.run(state).await == json!([false, true])
    })
    .await;
    let open_list = format!("document.querySelector('[data-list=troubles]').click(); {state}");
    assert_eq!(browser.run(&open_list).await, json!([true, false]));
    browser.shows("report\nfailed\nThe work of").await;
    assert!(!browser.text().await.contains("exit code"));
    browser
        .run("document.querySelector('a.row').click(); render()")
        .await;
    browser.shows("Timeline").await;

    let break_rendering = "window.loads = 0; const original = get;
        get = (path, query) => { if (path === '/readyz') loads++; return original(path, query); };
        render = () => { throw new Error('broken'); }";
    browser.run(break_rendering).await;
    eventually(CONDITION_TIMEOUT, async || {
        browser.run("refreshHealth(); return loads > 1").await == true
    })
    .await;
}

#[tokio::test]
async fn dashboard_begins_with_a_lost_protection() {
    let backend = Backend::postgres().await;
    let lose = "create table invoice (id int); select fencegate.protect('invoice', 'billing');
                drop trigger fencegate_statement on invoice";
    backend.session().await.must(lose).await;
    let gateway = InProcessGateway::start(&backend.url, None, Default::default()).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.shows("A table has lost its protection").await;
    let first = browser
        .run("return document.querySelector('main > *').innerText")
        .await;
    let remedy = "select fencegate.protect('public.invoice', fence => 'billing', mode => 'enforce');";
    assert!(first.as_str().unwrap().contains(remedy), "{first}");
}

#[tokio::test]
async fn page_of_a_fence_shows_its_lost_protection() {
    let backend = Backend::postgres().await;
    let lose =
        "create table invoice (id int); create table report (id int); create table payment (tenant text);
        select fencegate.protect('invoice', 'billing'), fencegate.protect('report', 'reports'),
               fencegate.protect('payment', fence_column => 'tenant');
        alter table invoice disable trigger user; alter table report disable trigger user;
        alter table payment disable trigger user";
    backend.session().await.must(lose).await;
    let gateway = InProcessGateway::start(&backend.url, None, Default::default()).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.shows("3 tables have lost their protection").await;
    browser.run("location.hash = 'billing'").await;
    browser.shows("2 tables have lost their protection").await;
    let text = browser.text().await;
    assert!(
        text.contains("public.invoice") && text.contains("public.payment"),
        "{text}"
    );
}

#[tokio::test]
async fn copy_button_and_failed_job_are_readable_on_a_telephone() {
    let backend = Backend::postgres().await;
    let script = "create table invoice (id int); select fencegate.protect('invoice', 'billing');
        drop trigger fencegate_statement on invoice;
        select fencegate.release('report', fencegate.acquire('report', '1 h', 'false on vm'),
                                 exit_code => 1)";
    backend.session().await.must(script).await;
    let gateway = InProcessGateway::start(&backend.url, None, Default::default()).await;
    let browser = Browser::open(&gateway.client()).await;
    browser.shows("A table has lost its protection").await;
    let count_lines = "const range = document.createRange();
        range.selectNodeContents(document.querySelector('.command > span'));
        return range.getClientRects().length";
    assert_eq!(browser.run(count_lines).await, 1);
    browser
        .shows("The run of “false on vm” failed with exit code 1.")
        .await;
}
