//! The gateway's check for tables that have lost their protection.

use std::time::Duration;

use fencegate_gateway::http::Config;
use serde_json::json;
use testkit::{
    Backend, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient},
};
use tokio::net::TcpListener;

use crate::in_process_gateway::{GatewayBackend, InProcessGateway};

const TABLES: &str = "
    create table invoice (id int); create table payment (tenant int);
    select fencegate.protect('invoice', 'billing'),
           fencegate.protect('payment', fence_column => 'tenant', fence_prefix => 'tenant:');
    drop trigger fencegate_row_insert on invoice";

/// Waits until the overview lists these tables.
async fn until_lost(client: &HttpClient, tables: &[&str]) {
    eventually(CONDITION_TIMEOUT, async || {
        let overview = client.get("/v1/troubles").await.expect(200).json();
        let lost = overview["lost_protections"].as_array().into_iter().flatten();
        lost.map(|lost| lost["table"].as_str().unwrap())
            .eq(tables.iter().copied())
    })
    .await;
}

async fn skip_a_minute() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn each_change_is_reported_within_a_minute_and_logged_once() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must(TABLES).await;
    // The check needs no privilege on the tables.
    let role = "create role gateway login; grant usage on schema fencegate to gateway;
                 grant all on all tables in schema fencegate to gateway";
    session.must(role).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    // While there is only one subscriber, tracing disables the events that other tests reach first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _logging = tracing::subscriber::set_default(subscriber.finish());
    let count = |text| std::fs::read_to_string(&log).unwrap().matches(text).count();

    let url = backend.url.replace("postgres@", "gateway@");
    let (locks, store) = fencegate_gateway::open(&url, None).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = InProcessGateway::serve(listener, locks, store, Config::default());
    let client = gateway.client();
    until_lost(&client, &["public.invoice"]).await;

    let change = "alter table payment rename to refund; drop trigger fencegate_statement on refund";
    session.must(change).await;
    skip_a_minute().await;
    until_lost(&client, &["public.invoice", "public.refund"]).await;
    let metrics = async || client.get("/metrics").await.text().to_owned();
    assert!(metrics().await.contains("\nfencegate_lost_protections 2\n"));

    let overview = client.get("/v1/troubles").await.json();
    for lost in overview["lost_protections"].as_array().unwrap() {
        session.must(lost["remedy"].as_str().unwrap()).await;
    }
    skip_a_minute().await;
    until_lost(&client, &[]).await;
    assert!(metrics().await.contains("\nfencegate_lost_protections 0\n"));
    assert_eq!(count("table has lost its protection"), 2);
    assert_eq!(count("docs/guide/migrations.md"), 2);
    assert_eq!(count("lost protection is resolved"), 2);
}

#[tokio::test]
async fn client_sees_the_tables_of_the_fences_that_it_may_read() {
    let backend = GatewayBackend::postgres().await;
    backend.gateway().await.shutdown.cancel();
    let mut session = Session::open(&backend.store).await;
    session.must(TABLES).await;
    session.must("alter table payment disable trigger user").await;
    let clients = ClientsFile::new([
        ("operator", json!({"*": ["read"]})),
        ("billing", json!({"billing": ["read"]})),
        ("tenant", json!({"tenant:7": ["read"]})),
    ]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    for (name, tables) in [
        ("operator", &["public.invoice", "public.payment"][..]),
        ("billing", &["public.invoice"]),
        ("tenant", &[]),
    ] {
        until_lost(&gateway.client().with_credential(clients.key(name)), tables).await;
    }
}
