//! `GET /v1/troubles`: the state of each job, and the holders.

use serde_json::{Value, json};
use testkit::{
    Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, assert_json},
};

use crate::in_process_gateway::{GatewayBackend, InProcessGateway};

on_every_store! {
    lock_with_a_waiter_comes_before_older_ones
    client_that_waits_for_a_running_job_is_counted
}

on_every_database! {
    search_finds_a_part_of_the_names_that_the_client_may_read
    scheduled_times_are_the_same_in_each_store
    refusals_do_not_push_out_a_lost_lease
}

fn names(list: &Value) -> Vec<&str> {
    let entries = list.as_array().unwrap().iter();
    entries.map(|entry| entry["fence"].as_str().unwrap()).collect()
}

async fn search_finds_a_part_of_the_names_that_the_client_may_read(backend: GatewayBackend) {
    let clients = ClientsFile::new([
        ("worker", json!({"*": ["lease"]})),
        ("reader", json!({"a": ["read"], "b*": ["read"], "b_Eu": ["read"]})),
    ]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let [worker, reader] =
        ["worker", "reader"].map(|name| gateway.client().with_credential(clients.key(name)));
    for fence in ["b_eu2", "a_eu2"] {
        let token = worker.acquire(fence).await;
        let release = worker.request("DELETE", &format!("/v1/fences/{fence}/lease?exit_code=1"));
        release.token(&token).await.expect(204);
    }
    for fence in ["a_eu", "b_Eu", "bleu", "a"] {
        worker.acquire_for(fence, "5m").await;
    }
    for (path, expected) in [
        ("troubles?limit=1", &["b_Eu"][..]),
        ("troubles?search=_eU", &["b_Eu"]),
        ("fences?search=_eU", &["b_Eu", "b_eu2"]),
        ("fences?search=_eU&after=b_Eu", &["b_eu2"]),
        ("fences?held=true", &["a", "b_Eu", "bleu"]),
        ("fences?free=true", &["b_eu2"]),
    ] {
        let found = reader.get(&format!("/v1/{path}")).await.expect(200).json();
        assert_eq!(names(&found["fences"]), expected, "{path}");
    }
    let overview = reader.get("/v1/troubles?limit=2").await.json();
    assert_eq!(overview["held_count"], 3);
    assert_eq!(names(&overview["troubles"]), ["b_eu2"]);
    assert!(!overview.to_string().contains("a_eu"), "{overview}");
    let nothing = json!({"job_count": 0, "held_count": 0, "fences": [], "troubles": []});
    assert_json(&worker.get("/v1/troubles").await.json(), &nothing);
}

async fn lock_with_a_waiter_comes_before_older_ones(backend: GatewayBackend) {
    let client = backend.client().await;
    for fence in ["b", "c", "d", "e"] {
        client.acquire_for(fence, "5m").await;
    }
    // SQLite has no queue in which another gateway could see the waiter.
    let other_gateway = backend.client().await;
    let reader = if backend.postgres.is_some() {
        &other_gateway
    } else {
        &client
    };
    let is_first = async {
        eventually(CONDITION_TIMEOUT, async || {
            let overview = reader.get("/v1/troubles?limit=2").await.json();
            names(&overview["fences"]) == ["e", "b"] && overview["held_count"] == 4
        })
        .await;
        if backend.lock_service() == "postgres" {
            let report =
                "select bool_or(line like 'e %1 waiting%') from fencegate.status_report(null, 1) line";
            Session::open(&backend.store).await.until(report).await;
        }
    };
    tokio::select! {
        _ = client.lease("e", json!({"wait": "5m"})) => panic!("the client has stopped waiting"),
        () = is_first => {}
    }
}

async fn client_that_waits_for_a_running_job_is_counted(backend: GatewayBackend) {
    let (client, other_gateway) = (backend.client().await, backend.client().await);
    let reader = if backend.postgres.is_some() {
        &other_gateway
    } else {
        &client
    };
    client.acquire_for("older", "5m").await;
    let run = |wait: &str| json!({"once_for": "2026-01-01", "ttl": "5m", "wait": wait});
    let hung = client.lease("job", run("0s")).await.token();
    let fail_once_counted = async {
        eventually(CONDITION_TIMEOUT, async || {
            let first = &reader.get("/v1/troubles?limit=1").await.json()["fences"][0];
            first["fence"] == "job" && first["waiting"] == 1
        })
        .await;
        let release = client.request("DELETE", "/v1/fences/job/lease?exit_code=1");
        release.token(&hung).await.expect(204);
    };
    let (second, ()) = tokio::join!(client.lease("job", run("5m")).into_future(), fail_once_counted);
    second.expect(201);
    eventually(CONDITION_TIMEOUT, async || {
        let waiting = &reader.get("/v1/fences/job").await.json()["waiting"];
        waiting.as_u64().unwrap_or(0) == 0
    })
    .await;
}

async fn refusals_do_not_push_out_a_lost_lease(backend: GatewayBackend) {
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let client = gateway.client();
    let stale = client.acquire_for("lost", "5m").await;
    client.force_release("lost").await.expect(204);
    for fence in ["lost", "a", "b"] {
        client.put(fence, "k", &stale, "late").await.expect(412);
        eventually(CONDITION_TIMEOUT, async || {
            client.get("/v1/troubles").await.json()["refusals"][0]["fence"] == fence
        })
        .await;
    }
    let expected = json!({
        "troubled_leases": [{"fence": "lost", "trouble": "forced"}],
        "troubles": [{"fence": "b", "trouble": "refused"}, {"fence": "a", "trouble": "refused"}],
    });
    assert_json(&client.get("/v1/troubles?limit=2").await.json(), &expected);
    let all = client.get("/v1/troubles").await.json();
    assert_eq!(names(&all["troubles"]), ["b", "a", "lost"]);
}

#[tokio::test]
async fn gateway_keeps_the_refusal_of_each_table() {
    let backend = GatewayBackend::postgres().await;
    let clients = ClientsFile::new([
        ("operator", json!({"*": ["read"]})),
        ("accountant", json!({"billing": ["read"]})),
    ]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let mut session = Session::open(&backend.store).await;
    let tables = "create table account (); create table stock ();
        select fencegate.protect('account', 'billing'), fencegate.protect('stock', 'depot')";
    session.must(tables).await;
    session.run("truncate account").await.unwrap_err();
    session.until("select true from fencegate.copied_refusal").await;
    session.run("truncate stock").await.unwrap_err();
    let [account, stock] = ["public.account", "public.stock"].map(|table| json!({"table": table}));
    for (name, query, expected, latest) in [
        ("operator", "", json!([stock, account]), &stock),
        ("operator", "?limit=1", json!([stock]), &stock),
        ("operator", "?search=ACC&limit=1", json!([account]), &stock),
        ("operator", "?search=billing", json!([account]), &stock),
        ("accountant", "?limit=1", json!([account]), &account),
    ] {
        let client = gateway.client().with_credential(clients.key(name));
        let overview = client.get(&format!("/v1/troubles{query}")).await.json();
        assert_json(
            &overview,
            &json!({"table_refusals": expected, "table_refusal": latest}),
        );
    }
}

#[tokio::test]
async fn etcd_gets_no_request_for_each_holder_that_is_not_shown() {
    let backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let fences: Vec<_> = (0..100).map(|n| format!("tenant:{n}")).collect();
    for some in fences.chunks(10) {
        futures::future::join_all(some.iter().map(|fence| client.acquire_for(fence, "10m"))).await;
    }
    let requests = async || {
        let metrics = backend.etcd.as_ref().unwrap().metrics().await;
        let counters = metrics
            .lines()
            .filter(|line| line.starts_with("grpc_server_msg_received_total"));
        let counts = counters.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        counts.sum::<u64>()
    };
    let before = requests().await;
    let overview = client.get("/v1/troubles?limit=2").await.json();
    assert_eq!(overview["held_count"], 100);
    let sent = requests().await - before;
    assert!(sent < 50, "{sent} requests");
}

async fn scheduled_times_are_the_same_in_each_store(backend: GatewayBackend) {
    let client = backend.client().await;
    let begin = async |day: u8| {
        let run = json!({"once_for": format!("2026-01-0{day}"), "ttl": "5m"});
        client.lease("a", run).await.token()
    };
    for (day, exit_code) in [(1, 3), (1, 0), (2, 3), (5, 0), (6, 3)] {
        let release = client.request("DELETE", &format!("/v1/fences/a/lease?exit_code={exit_code}"));
        release.token(&begin(day).await).await.expect(204);
    }
    begin(6).await;
    let outcomes = [
        "succeeded",
        "failed",
        "missing",
        "missing",
        "succeeded",
        "running",
    ];
    let times: Vec<_> = (1..)
        .map(|day| format!("2026-01-0{day}T00:00:00Z"))
        .zip(outcomes)
        .map(|(time, outcome)| json!({"scheduled_for": time, "outcome": outcome}))
        .collect();
    assert_eq!(
        client.get("/v1/fences/a/times").await.json()["times"],
        json!(times)
    );
}

#[tokio::test]
async fn job_is_overdue_after_its_longest_recent_gap() {
    // Three weeks of runs, the last one `idle` hours ago. The history has none of the scheduled ones.
    let runs = "
        create temp table run as
        select fence, now() - (idle + hour) * interval '1 h' as at
          from (values ('daily', 24, 7, 26), ('daily-stopped', 24, 7, 28), ('retired', 24, 7, 800),
                       ('weekdays-on-sunday', 24, 5, 60), ('weekdays-on-tuesday', 24, 5, 90),
                       ('weekday-hours-on-sunday', 1, 5, 40), ('hourly-stopped', 1, 7, 2),
                       ('twice', 300, 7, 400), ('cron-stopped', 24, 7, 28), ('cron-on-sunday', 3, 5, 40),
                       ('cron-leader', 24, 7, 28), ('cron.slot-9', 24, 7, 28), ('failing', 24, 7, 24)
               ) job (fence, step, days, idle), generate_series(0, 500, step) hour
         where hour % 168 < days * 24;
        insert into fencegate.schedule select fence, max(at) from run where fence !~ 'cron' group by fence;
        insert into fencegate.scheduled_run select fence, at, at from run where fence !~ 'cron';
        insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
        select fence, 0, at, at, 'released', true from run where fence ~ 'cron';
        insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job, scheduled_for)
        values ('daily', 0, now() - interval '99 h', now() - interval '99 h', 'failed', true, '2999-01-01');
        insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
        select 'repaired', 0, at, at, case when n = 1 then 'released' else 'forced' end, n = 1
          from generate_series(1, 4) n, lateral (select now() - (60 + n) * interval '1 min') t (at);
        select fencegate.acquire('cron-leader', '1 h');
        select fencegate.release('failing', fencegate.acquire_once_for('failing', now()), exit_code => 3);
        select fencegate.release('daily-stopped', fencegate.acquire('daily-stopped'), exit_code => 0)";
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    Session::open(&backend.store).await.must(runs).await;
    let expected = [
        ("cron-stopped", "overdue"),
        ("daily-stopped", "overdue"),
        ("hourly-stopped", "overdue"),
        ("weekdays-on-tuesday", "overdue"),
        ("failing", "failed"),
        ("cron-leader", "running"),
        ("cron-on-sunday", "succeeded"),
        ("cron.slot-9", "succeeded"),
        ("daily", "succeeded"),
        ("repaired", "succeeded"),
        ("twice", "succeeded"),
        ("weekday-hours-on-sunday", "succeeded"),
        ("weekdays-on-sunday", "succeeded"),
    ];
    let jobs = expected.map(|(fence, state)| json!({"fence": fence, "state": state}));
    assert_json(&client.get("/v1/troubles").await.json()["jobs"], &json!(jobs));
    assert_eq!(
        client.get("/v1/troubles?limit=1").await.json()["jobs_by_state"],
        json!({"overdue": 4, "failed": 1, "running": 1, "succeeded": 7})
    );
    let first = json!({"job_count": 2, "jobs": [{"fence": "daily-stopped", "longest_gap_ms": 86_400_000}]});
    assert_json(
        &client.get("/v1/troubles?search=aily&limit=1").await.json(),
        &first,
    );
}

#[tokio::test]
async fn clients_that_wait_at_one_gateway_are_counted() {
    for backend in [GatewayBackend::postgres().await, GatewayBackend::etcd().await] {
        let client = backend.client().await;
        client.acquire_for("a", "5m").await;
        let wait = async || client.lease("a", json!({"wait": "5m"})).await;
        let counted = eventually(CONDITION_TIMEOUT, async || {
            client.get("/v1/troubles").await.json()["fences"][0]["waiting"] == 2
                && client.get("/v1/fences").await.json()["fences"][0]["waiting"] == 2
                && client.get("/v1/fences/a").await.json()["waiting"] == 2
        });
        tokio::select! {
            _ = futures::future::join(wait(), wait()) => panic!("the clients have stopped waiting"),
            () = counted => {}
        }
    }
}

#[tokio::test]
async fn clients_that_wait_at_another_gateway_are_counted() {
    let backend = GatewayBackend::postgres().await;
    let (client, other) = (backend.client().await, backend.client().await);
    client.acquire_for("a", "5m").await;
    let counted = eventually(CONDITION_TIMEOUT, async || {
        client.get("/v1/troubles").await.json()["fences"][0]["waiting"] == 1
            && client.get("/v1/fences").await.json()["fences"][0]["waiting"] == 1
            && client.get("/v1/fences/a").await.json()["waiting"] == 1
    });
    tokio::select! {
        _ = other.lease("a", json!({"wait": "5m"})).into_future() => panic!("the client has stopped waiting"),
        () = counted => {}
    }
}

#[tokio::test]
async fn gateway_reads_only_the_listed_fences_among_10_000_held_ones() {
    let backend = GatewayBackend::postgres().await;
    let (proxy, store) = backend.database_proxy().await;
    let client = InProcessGateway::start(&store, None, Default::default())
        .await
        .client();
    let fences = "select fencegate.acquire('oldest', '1 h');
        insert into fencegate.current_token
        select copy.* from fencegate.current_token t, generate_series(1, 10000) n,
               jsonb_populate_record(t, jsonb_build_object('name', 'order:' || n,
                                                           'granted_at', clock_timestamp(),
                                                           'holder', sha256(int4send(n)))) copy;
        select fencegate.acquire('newest', '1 h'), fencegate.acquire('export.slot-2', '1 h');
        insert into fencegate.waiter (fence, nonce, expires_at)
        values ('newest', gen_random_uuid(), 'infinity'), ('export.slot-/', gen_random_uuid(), 'infinity'),
               ('order:5', gen_random_uuid(), '-infinity')";
    Session::open(&backend.store).await.must(fences).await;
    let before = proxy.traffic().bytes();
    let overview = client.get("/v1/troubles?limit=3").await.json();
    assert_eq!(names(&overview["fences"]), ["newest", "export.slot-2", "oldest"]);
    assert_eq!(overview["held_count"], 10_003);
    // The gateway sends the name of each fence that it has read, to count its waiters.
    let sent = proxy.traffic().bytes() - before;
    assert!(sent < 50_000, "{sent} bytes");
}
