//! Every method of the client, and what its answer contains.

use std::time::Duration;

use fencegate::{
    AcquireOptions, Nonce, Token,
    client::{Client, ClientError, TransactionRequest, WriteOptions},
};
use fencegate_gateway::store::Condition;
use futures::TryStreamExt;
use serde_json::json;
use testkit::gateway::{Authority, Program};

use super::{LONG_TTL, client, fence, key, once, text};
use crate::{
    in_process_gateway::{GatewayBackend, sqlite_client},
    security::tls::{TLS_ARGUMENTS, prepare},
};

on_every_store! {
    records_are_written_and_read_under_conditions
    transactions_and_lists_are_complete
    fences_and_rejections_are_shown
}

fn problem_name<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    let error = result.unwrap_err();
    error
        .problem()
        .unwrap_or_else(|| panic!("{error}"))
        .name()
        .to_owned()
}

async fn records_are_written_and_read_under_conditions(backend: GatewayBackend) {
    let client = client(backend.gateway().await.port);
    let (a, k) = (fence("a:b ü"), key("ü/100% of it?#"));
    assert_eq!(client.read(&a, &k).await.unwrap(), None);
    let lease = client.acquire(a.clone(), LONG_TTL).await.unwrap();
    let token = lease.token().clone();
    let put = async |value: &str, condition: Condition| {
        client.put(&a, &token, &k, &text(value), &condition.into()).await
    };
    let first = put("one", Condition::Absent).await.unwrap();
    let read = client.read(&a, &k).await.unwrap().unwrap();
    assert_eq!((read.value, read.version), (text("one"), first));
    assert_eq!(
        problem_name(put("two", Condition::Absent).await),
        "version-mismatch"
    );

    let json = |text: &str| text.as_bytes().to_vec();
    let second = lease.put(
        &k,
        json(r#"{"n":1}"#),
        "application/json",
        Condition::Version(first).into(),
    );
    assert!(second.await.unwrap() > first);
    let delete = client
        .delete(&a, &token, &k, &Condition::Version(first).into())
        .await;
    assert_eq!(problem_name(delete), "version-mismatch");
    let third = lease
        .patch(&k, &json!({"n": null, "m": [1]}), Condition::Present.into())
        .await
        .unwrap();
    let read = lease.read(&k).await.unwrap().unwrap();
    assert_eq!((read.value.bytes, read.version), (json(r#"{"m":[1]}"#), third));
    lease.delete(&k, Condition::Version(third).into()).await.unwrap();
    assert_eq!(lease.read(&k).await.unwrap(), None);
    client.check(&a, &token).await.unwrap();

    lease.release().await.unwrap();
    let current = client.acquire(a.clone(), LONG_TTL).await.unwrap();
    for error in [
        client.check(&a, &token).await.unwrap_err(),
        client.read_with(&a, &token, &k).await.unwrap_err(),
        put("late", Condition::Always).await.unwrap_err(),
    ] {
        assert!(error.is_stale() && error.is_refused(), "{error}");
        assert!(!error.is_retryable() && !error.is_outcome_unknown(), "{error}");
        assert_eq!(
            error.problem().unwrap().current,
            Some(current.token().to_string())
        );
    }
    assert!(client.renew(&a, &token).await.unwrap_err().is_lost());
}

async fn transactions_and_lists_are_complete(backend: GatewayBackend) {
    let client = client(backend.gateway().await.port);
    let (a, b) = (fence("a"), fence("b"));
    let lease_a = client.acquire(a.clone(), LONG_TTL).await.unwrap();
    let lease_b = client.acquire(b.clone(), LONG_TTL).await.unwrap();
    let mut bytes = text("");
    bytes.bytes = vec![0, 255, 10];
    let transaction = TransactionRequest::new()
        .token(&a, lease_a.token())
        .token(&b, lease_b.token())
        .put(&a, &key("x"), bytes.clone(), Condition::Absent)
        .put(&b, &key("y"), text("1"), Condition::Always)
        .delete(&b, &key("z"), Condition::Always);
    assert!(!format!("{transaction:?}").contains(&lease_a.token().expose()));
    let idempotency_key = Some("key".to_owned());
    let results = client
        .transact(&transaction, idempotency_key.as_ref())
        .await
        .unwrap();
    assert_eq!(results.len(), 3);
    assert!(results[0].version.is_some() && !results[0].existed && results[2].version.is_none());
    assert_eq!(client.read(&a, &key("x")).await.unwrap().unwrap().value, bytes);
    // The condition is not met any more, but with the same key it is the same transaction.
    assert_eq!(
        client
            .transact(&transaction, idempotency_key.as_ref())
            .await
            .unwrap(),
        results
    );
    assert_eq!(
        problem_name(client.transact(&transaction, None).await),
        "version-mismatch"
    );

    // More than a page.
    for part in 0..9 {
        let empty = TransactionRequest::new().token(&a, lease_a.token());
        let keys = (0..125).map(|n| key(&format!("k{:04}", part * 125 + n)));
        let transaction = keys.fold(empty, |transaction, key| {
            transaction.put(&a, &key, text("v"), Condition::Absent)
        });
        client.transact(&transaction, None).await.unwrap();
    }
    let records: Vec<_> = client.records(&a, "k").try_collect().await.unwrap();
    let expected: Vec<_> = (0..1125).map(|n| format!("k{n:04}")).collect();
    assert_eq!(
        records.iter().map(|record| &record.key).collect::<Vec<_>>(),
        expected.iter().collect::<Vec<_>>()
    );
    assert!(records[0].length == 1 && records[0].updated_at.is_some());
}

async fn fences_and_rejections_are_shown(backend: GatewayBackend) {
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let (client, a) = (client(gateway.port), fence("a:1"));
    assert_eq!(client.fence(&a).await.unwrap(), None);
    let options = AcquireOptions {
        label: "worker-7".into(),
        ..once(LONG_TTL)
    };
    let lease = client.acquire_with(a.clone(), options).await.unwrap();
    let status = client.fence(&a).await.unwrap().unwrap();
    let (holder, number) = (status.holder.unwrap(), lease.token().to_string());
    assert_eq!(
        (&*holder.label, holder.number.as_ref(), &status.info.number),
        ("worker-7", Some(&number), &number)
    );
    drop(client.acquire("b", LONG_TTL).await.unwrap());
    let fences: Vec<_> = client.fences("a").try_collect().await.unwrap();
    assert_eq!(
        (fences.len(), &fences[0].number, fences[0].held),
        (1, &number, true)
    );
    assert_eq!(client.health().await.unwrap().status, "ready");

    client.force_release(&a, None).await.unwrap();
    assert!(client.check(&a, lease.token()).await.unwrap_err().is_stale());
    let options = WriteOptions::default();
    let late = client.delete(&a, lease.token(), &key("k"), &options).await;
    assert!(late.unwrap_err().is_stale());
    testkit::eventually(testkit::eventually::CONDITION_TIMEOUT, async || {
        let rejections: Vec<_> = client.rejections(Some(&a)).try_collect().await.unwrap();
        rejections
            .first()
            .is_some_and(|rejection| rejection.presented.as_ref() == Some(&number))
    })
    .await;
}

/// Acquires, writes, reads and releases.
async fn use_fence(client: Client) -> Result<(), ClientError> {
    let lease = client.acquire("jobs", LONG_TTL).await?;
    lease
        .put(&key("k"), b"v".to_vec(), "text/plain", WriteOptions::default())
        .await?;
    assert_eq!(lease.read(&key("k")).await?.unwrap().value, text("v"));
    lease.release().await
}

#[tokio::test]
async fn key_or_certificate_authenticates_client_and_program() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (program, clients) = prepare(&authority);
    let (_process, url) = program.serve_at(program.command(&TLS_ARGUMENTS)).await;
    let builder = |authority: &Authority| {
        let builder = Client::builder(&url).retry_timeout(Duration::ZERO);
        builder.root_certificates(authority.pem())
    };
    let (certificate, private_key) = authority.issue_client("worker 7");
    let unknown = authority.issue_client("worker 8");
    let with_key = || builder(&authority).bearer_token(clients.key("keyed"));
    for known in [
        with_key(),
        builder(&authority).client_certificate(format!("{certificate}{private_key}")),
    ] {
        use_fence(known.build().unwrap()).await.unwrap();
    }
    for unknown in [
        builder(&authority),
        builder(&authority).bearer_token("fgk_wrong"),
        builder(&authority).client_certificate(format!("{}{}", unknown.0, unknown.1)),
    ] {
        assert_eq!(
            problem_name(use_fence(unknown.build().unwrap()).await),
            "unauthenticated"
        );
    }
    let client = with_key().build().unwrap();
    assert_eq!(
        problem_name(client.acquire("others", LONG_TTL).await),
        "forbidden"
    );
    // A server that is not trusted does not receive the key.
    let misled = builder(&other)
        .bearer_token(clients.key("keyed"))
        .build()
        .unwrap();
    let error = use_fence(misled).await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error:?}");
    assert!(error.to_string().contains("certificate"), "{error}");

    let run = |program: &Program, flags: &[&str], key: &str| {
        let mut command = program.command(&[
            "lease",
            "acquire",
            "jobs",
            "--ttl=1s",
            "--wait=30s",
            "--gateway",
            &url,
            "--ca=ca.pem",
        ]);
        program
            .run(command.args(flags).env("FENCEGATE_API_KEY", key))
            .ends_with(0)
            .out
    };
    let folder = program.folder.path();
    std::fs::write(folder.join("worker.pem"), certificate).unwrap();
    std::fs::write(folder.join("worker.key"), private_key).unwrap();
    let flags = ["--client-cert=worker.pem", "--client-key=worker.key"];
    for out in [
        run(&program, &flags, ""),
        run(&program, &[], clients.key("keyed")),
    ] {
        assert!(out.trim().parse::<Token>().is_ok(), "{out}");
    }
}

#[tokio::test]
async fn nonce_of_the_caller_repeats_an_acquisition() {
    let client = client(sqlite_client().await.port());
    let options = AcquireOptions {
        nonce: Some(Nonce::random()),
        ..once(LONG_TTL)
    };
    let first = client.acquire_grant(&fence("a"), &options).await.unwrap();
    let repeated = client.acquire_grant(&fence("a"), &options).await.unwrap();
    assert_eq!(first.token, repeated.token);
    assert!(
        client
            .acquire_grant(&fence("a"), &once(LONG_TTL))
            .await
            .unwrap_err()
            .is_held()
    );
}
