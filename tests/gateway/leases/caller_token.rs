//! `CallerToken` in the service of `examples/axum_handler.rs`. Its table is not protected, so the handler's
//! transaction is the only guard.

use serde_json::{Value, json};
use testkit::{
    Backend, Session,
    gateway::{HttpClient, HttpRequest, assert_json},
};
use tokio::net::TcpListener;

#[path = "../../../examples/axum_handler.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod axum_handler;

const FENCE: &str = "invoices:2026-11";

/// Starts the service with five unpaid invoices.
async fn service() -> (Backend, Session, HttpClient) {
    let backend = Backend::postgres().await;
    let session = backend.session().await;
    axum_handler::create_invoices(&backend.pool()).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = HttpClient::new(listener.local_addr().unwrap().port());
    let router = axum_handler::router(backend.pool());
    tokio::spawn(async move { axum::serve(listener, router).await });
    (backend, session, client)
}

fn pay(client: &HttpClient, id: u32) -> HttpRequest {
    client.request("POST", &format!("/invoices/{id}/pay"))
}

async fn paid(session: &mut Session) -> String {
    let ids = "select array(select id from example_axum_invoice where paid_by is not null order by id)::text";
    session.text(ids).await
}

/// Sends a request that has to be refused, with an answer that shows no secret of its tokens.
async fn refused(client: &HttpClient, header: &str, status: u16, name: &str) -> Value {
    let response = pay(client, 5).token(header).await.expect(status);
    assert_eq!(response.header("content-type"), Some("application/problem+json"));
    for (_, secret) in header.split(' ').filter_map(|token| token.split_once('-')) {
        assert!(!response.text().contains(secret), "{}", response.text());
    }
    let problem = response.json();
    assert_eq!(problem["type"], format!("urn:fencegate:problem:{name}"));
    problem
}

#[tokio::test]
async fn only_the_current_holder_changes_rows() {
    let (_backend, mut session, client) = service().await;
    let first = session.take(FENCE).await.expose();
    pay(&client, 1).token(&first).await.expect(204);
    let second = session.take(FENCE).await.expose();
    let problem = refused(&client, &first, 412, "token-stale").await;
    assert_json(
        &problem,
        &json!({"fence": FENCE, "presented": "1", "current": "2"}),
    );
    pay(&client, 2).token(&second).await.expect(204);

    let missing = pay(&client, 5).await.expect(428).json();
    assert_eq!(missing["type"], "urn:fencegate:problem:token-required");
    let too_many = [second.as_str(); 201].join(" ");
    for header in [
        "",
        "2",
        &format!("\"{second}\""),
        &format!("{second} x"),
        &too_many,
    ] {
        refused(&client, header, 400, "token-malformed").await;
    }
    assert_eq!(paid(&mut session).await, "{1,2}");
}

#[tokio::test]
async fn token_of_the_fence_is_found_among_several() {
    let (_backend, mut session, client) = service().await;
    // One other token has the same number as the fence's, and one a higher one.
    let same = session.take("same").await.expose();
    session.take("higher").await;
    let higher = session.take("higher").await.expose();
    let own = session.take(FENCE).await.expose();
    let all = format!("{higher} {same} {own}");
    pay(&client, 1).token(&all).await.expect(204);
    pay(&client, 2).token(&format!("{own} {same}")).await.expect(204);
    refused(&client, &format!("{higher} {same}"), 412, "token-stale").await;
    // The caller still holds the other fences, which does not count.
    session.take(FENCE).await;
    refused(&client, &all, 412, "token-stale").await;
    assert_eq!(paid(&mut session).await, "{1,2}");
}

#[tokio::test]
async fn stale_token_is_refused_before_the_handler_does_anything() {
    use axum::extract::FromRequestParts;
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let stale = session.take(FENCE).await.expose();
    session.take(FENCE).await;
    let request = http::Request::builder().header("Fencing-Token", stale);
    let (mut parts, ()) = request.body(()).unwrap().into_parts();
    let token = fencegate::CallerToken::from_request_parts(&mut parts, &()).await;
    let guarded = token.unwrap().guard(&backend.pool(), FENCE).await;
    assert!(guarded.unwrap_err().is_stale());
}

#[tokio::test]
async fn caller_has_to_renew_after_a_restart_of_the_database() {
    let (mut backend, mut session, client) = service().await;
    let other = session.acquire("other").await;
    let token = session.acquire(FENCE).await;
    backend.postgres.as_mut().unwrap().restart().await;
    let header = format!("{} {}", other.expose(), token.expose());
    let problem = refused(&client, &header, 409, "token-not-renewed").await;
    assert_eq!(problem["retryable"], true);
    let mut session = backend.session().await;
    assert_eq!(session.call("renew", FENCE, &token).await, Ok(true));
    pay(&client, 1).token(&header).await.expect(204);
    assert_eq!(paid(&mut session).await, "{1}");
}

#[tokio::test]
async fn errors_of_the_database_are_not_shown() {
    let (_backend, mut session, client) = service().await;
    session
        .must("alter table example_axum_invoice add constraint hidden check (paid_by is null)")
        .await;
    let token = session.take(FENCE).await.expose();
    let problem = refused(&client, &token, 500, "internal").await;
    assert_eq!(problem["detail"], "the log of the service has the cause");
}
