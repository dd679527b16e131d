//! Databases whose encoding is not UTF8. SQL_ASCII stores any bytes, and LATIN1 lacks most characters.

use fencegate::{
    Error, Token,
    internal::fence::rejections::{RejectionLog, RejectionSource},
};
use futures::future::join_all;
use rustix::process::Signal;
use testkit::{
    Session,
    gateway::{HttpClient, Program, ProgramOutput, encode},
};

use crate::in_process_gateway::GatewayBackend;

/// The version of the migration `repair_cut_characters`.
const REPAIR: i64 = 20270104000100;

/// Moves the store to a new database with this encoding, and returns a client of a gateway for it.
async fn with_encoding(mut backend: GatewayBackend, encoding: &str) -> (GatewayBackend, HttpClient, Session) {
    let create = format!("create database app template template0 locale 'C' encoding '{encoding}'");
    Session::open(&backend.store).await.must(&create).await;
    backend.store = backend.postgres.as_ref().unwrap().url_of("app");
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let session = Session::open(&backend.store).await;
    (backend, gateway.client(), session)
}

fn run(backend: &GatewayBackend, command: &str) -> ProgramOutput {
    Program::new().run_line(&format!("{command} --store {}", backend.store))
}

#[tokio::test]
async fn sql_ascii_stores_names_and_keys_as_utf8_does() {
    for encoding in ["UTF8", "SQL_ASCII"] {
        let (backend, client, mut session) = with_encoding(GatewayBackend::postgres().await, encoding).await;
        // The last bytes of ß and € are control characters in Latin-1.
        let (fence, key) = ("Größe", "Maß in €");
        let token = client.acquire(fence).await;
        client.put(fence, key, &token, "v").await.expect(201);
        let force = format!(
            "/v1/fences/{}/lease?force=true&reason={}",
            encode(fence),
            encode(key)
        );
        client.request("DELETE", &force).await.expect(204);
        client
            .put(fence, key, &token, "w")
            .await
            .problem(412, "token-stale");
        session
            .until("select count(*) > 0 from fencegate.rejection")
            .await;
        assert_eq!(session.text("select key from fencegate.rejection").await, key);
        assert_eq!(
            session
                .text("select force_reason from fencegate.ended_lease")
                .await,
            key
        );
        run(&backend, "status").ends_with(0);

        let control = session.text("select fencegate.printable('a\u{85}b\nc')").await;
        assert_eq!(control, "a b c", "{encoding}");
        for name in ["a\u{85}".into(), "€".repeat(67)] {
            let acquired = session.run(&format!("select fencegate.acquire('{name}')")).await;
            assert_eq!(acquired, Err("ZF004".into()), "{encoding}");
        }
    }
}

/// These encodings have letters where Latin-1 has control characters.
#[tokio::test]
async fn code_pages_of_windows_allow_all_their_letters_in_a_name() {
    for (encoding, fence) in [("WIN1252", "œuvre €"), ("WIN1250", "Košice"), ("WIN866", "Киев")] {
        let (_backend, client, mut session) = with_encoding(GatewayBackend::postgres().await, encoding).await;
        let token = client.acquire(fence).await;
        client.put(fence, "k", &token, "v").await.expect(201);
        let printable = format!("select fencegate.printable('{fence}\n')");
        assert_eq!(session.text(&printable).await, format!("{fence} "));
    }
    let (_backend, _client, mut session) = with_encoding(GatewayBackend::postgres().await, "LATIN1").await;
    let acquired = session.run("select fencegate.acquire('a\u{85}')").await;
    assert_eq!(acquired, Err("ZF004".into()));
}

#[tokio::test]
async fn sql_ascii_shortens_a_text_between_its_characters() {
    let (backend, _client, mut session) = with_encoding(GatewayBackend::postgres().await, "SQL_ASCII").await;
    let long = "€".repeat(100);
    // The second acquisition of a fence takes the fast path.
    for _ in 0..2 {
        let acquire = format!("select fencegate.acquire('a', label => '{long}')");
        let token = session.text(&acquire).await;
        assert_eq!(
            session.text("select label from fencegate.fences").await,
            "€".repeat(66)
        );
        session
            .must(&format!("select fencegate.release('a', '{token}')"))
            .await;
    }
    session
        .must(&format!(
            "select fencegate.take('b', service => '{long}', label => '{long}')"
        ))
        .await;
    session
        .must(&format!(
            "select fencegate.force_release('b', reason => '{long}')"
        ))
        .await;
    let forced =
        "select concat_ws(' ', service, label, force_reason) from fencegate.ended_lease where fence = 'b'";
    assert_eq!(
        session.text(forced).await,
        [66, 83, 66].map(|count| "€".repeat(count)).join(" ")
    );
    let reported = format!(
        "create table job (fence text); select fencegate.protect('job', fence_column => 'fence', mode => 'report');
         insert into job values ('{long}'); select fencegate.lift_protection('job', repeat('{long}', 4))"
    );
    session.must(&reported).await;
    let stored =
        "select r.fence || ' ' || l.reason from fencegate.rejection r, fencegate.lifted_protection l";
    assert_eq!(
        session.text(stored).await,
        [66, 333].map(|count| "€".repeat(count)).join(" ")
    );
    run(&backend, "status").ends_with(0);
}

#[tokio::test]
async fn migration_makes_damaged_rows_of_sql_ascii_readable() {
    let (backend, client, mut session) = with_encoding(GatewayBackend::postgres().await, "SQL_ASCII").await;
    client.acquire("a").await;
    client.force_release("a").await.expect(204);
    client.acquire("a").await;
    let damage = format!(
        r"insert into fencegate.rejection (fence, reason, source, client, key)
          values ('a', 'stale', 'gateway', 'ä€😀', convert_from('Gr\303\266\303 e', 'SQL_ASCII'));
          update fencegate.current_token set label = left('€€', 5);
          update fencegate.ended_lease set force_reason = left('😀😀', 7);
          delete from fencegate.migration where version = {REPAIR}"
    );
    session.must(&damage).await;
    run(&backend, "status").ends_with(1);

    fencegate::migrate(&fencegate::PrimaryPool::open(&backend.store).unwrap())
        .await
        .unwrap();
    let texts = "select concat_ws('|', r.client, r.key, t.label, e.force_reason)
                   from fencegate.rejection r, fencegate.current_token t, fencegate.ended_lease e";
    assert_eq!(session.text(texts).await, "ä€😀|Grö e|€|😀");
    run(&backend, "status").ends_with(0);
}

#[tokio::test]
async fn records_are_listed_in_every_encoding() {
    for encoding in ["UTF8", "SQL_ASCII", "LATIN1", "WIN1252"] {
        let (_backend, client, _) = with_encoding(GatewayBackend::postgres().await, encoding).await;
        let token = client.acquire("a").await;
        for key in ["a", "b", "ba", "bÿ", "bÿÿ", "c", "ö"] {
            client.put("a", key, &token, "v").await.expect(201);
        }
        for (query, expected) in [
            ("", "a b ba bÿ bÿÿ c ö"),
            ("prefix=b", "b ba bÿ bÿÿ"),
            ("prefix=b&limit=2", "b ba"),
            ("prefix=b&after=ba", "bÿ bÿÿ"),
            ("prefix=b&after=c", ""),
            ("prefix=%C3%B6", "ö"),
            ("prefix=d", ""),
        ] {
            let page = client
                .get(&format!("/v1/fences/a/records?{query}"))
                .await
                .expect(200)
                .json();
            let records = page["records"].as_array().unwrap().iter();
            let keys: Vec<_> = records.map(|record| record["key"].as_str().unwrap()).collect();
            assert_eq!(keys.join(" "), expected, "{encoding}: {query}");
        }
    }
}

#[tokio::test]
async fn rejected_label_does_not_delay_a_shutdown() {
    let (backend, ..) = with_encoding(GatewayBackend::postgres().await, "LATIN1").await;
    let program = Program::new();
    let command = program.command(&["serve", "--listen", "127.0.0.1:0", "--store", &backend.store]);
    let (mut process, client) = program.serve(command).await;
    let request = r#"POST a/lease | {"label": "€", "ttl": "10m"} -> 400 name-malformed"#;
    client.exchange([], request).await;
    assert!(process.end_by(Signal::TERM).await.success());
    assert!(!process.log().contains("shutdown timed out"), "{}", process.log());
}

#[tokio::test]
async fn latin1_rejects_what_it_cannot_store() {
    for backend in [GatewayBackend::postgres().await, GatewayBackend::etcd().await] {
        let (_backend, client, mut session) = with_encoding(backend, "LATIN1").await;
        let table = r#"
            POST %E2%82%AC/lease
            GET %E2%82%AC
            POST a/lease | {"label": "€", "ttl": "10m"}
            -> 400 name-malformed | {"detail": "*encoding lacks a character*LATIN1*"}
            POST a/lease | {"label": "Größe", "ttl": "10m", "wait": "20s"} -> 201 | {"token": "<a>"}
            (PUT|GET|DELETE) a/records/%E2%82%AC | token: $a -> 400 name-malformed
        "#;
        let token = &client.exchange([], table).await["a"];

        // Writes that share a batch do not share its error.
        let keys: Vec<_> = (0..20).flat_map(|n| [format!("ö{n}"), format!("€{n}")]).collect();
        let writes = keys
            .iter()
            .map(|key| client.put("a", key, token, "v").into_future());
        for (key, response) in keys.iter().zip(join_all(writes).await) {
            response.expect(if key.starts_with('ö') { 201 } else { 400 });
        }
        assert_eq!(session.text("select count(*) from fencegate.record").await, "20");
    }
}

#[tokio::test]
async fn latin1_finishes_a_forced_release_with_any_reason() {
    for backend in [GatewayBackend::postgres().await, GatewayBackend::etcd().await] {
        let (_backend, client, mut session) = with_encoding(backend, "LATIN1").await;
        let table = r#"
            POST a/lease | {"ttl": "10m"} -> 201 | {"token": "<a>"}
            DELETE a/lease?force=true&reason=costs%205%20%E2%82%AC -> 204
            PUT a/records/k | token: $a -> 412 token-stale
            POST a/lease -> 201
        "#;
        client.exchange([], table).await;
        assert_eq!(
            session
                .text("select force_reason from fencegate.ended_lease")
                .await,
            "costs 5 ?"
        );
    }
}

#[tokio::test]
async fn latin1_stores_the_refusals_of_a_client_with_any_name() {
    let (backend, client, mut session) = with_encoding(GatewayBackend::postgres().await, "LATIN1").await;
    let token = client.acquire("a").await;
    client.release("a", &token).await.expect(204);
    let (locks, _) = fencegate_gateway::open(&backend.store, None).await.unwrap();
    let Err(Error::Refused(refusal)) = locks
        .fences()
        .check(&"a".parse().unwrap(), &token.parse::<Token>().unwrap().digest())
        .await
    else {
        panic!("the token is not refused");
    };
    let log = RejectionLog::new(locks.fences().clone(), RejectionSource::Guard);
    log.record(&refusal, "host €");
    log.flush().await;
    assert_eq!(
        session.text("select client from fencegate.rejection").await,
        "host ?"
    );
}
