//! The redirects that the client follows.

use fencegate::client::{ClientError, redirect::target};
use reqwest::header;
use tokio::net::TcpListener;

use super::{LONG_TTL, client, fence, once};
use crate::in_process_gateway::sqlite_gateway;

fn redirect(from: &str, location: &str) -> Result<String, ClientError> {
    let headers = [(header::LOCATION, location.parse().unwrap())];
    target(&from.parse().unwrap(), &headers.into_iter().collect(), 1).map(String::from)
}

#[test]
fn same_lease_at_another_gateway_is_followed() {
    let redirects = "
        http://a/v1/fences/a%3Ab/lease http://b:1/v1/fences/a:b/lease => http://b:1/v1/fences/a:b/lease
        http://a/v1/fences/f/lease https://b/behind/it/v1/fences/f/lease#x => https://b/behind/it/v1/fences/f/lease
        https://a/behind/it/v1/fences/f/lease?force=true https://b/v1/fences/%66/lease => https://b/v1/fences/%66/lease?force=true
        http://a/v1/fences/f/lease /v1/fences/f/lease => http://a/v1/fences/f/lease";
    for line in redirects.trim().lines().map(str::trim) {
        let (request, to) = line.split_once(" => ").unwrap();
        let (from, location) = request.split_once(' ').unwrap();
        assert_eq!(redirect(from, location).unwrap(), to, "{line}");
    }
}

#[test]
fn other_redirects_are_refused() {
    let from = "https://a/v1/fences/f/lease";
    for (location, detail) in [
        ("http://a/v1/fences/f/lease", "advertise an https URL"),
        ("ftp://b/v1/fences/f/lease", "not the URL of a gateway"),
        ("https://u:hunter2@b/v1/fences/f/lease", "a user"),
        ("https://b/v1/fences/g/lease", "not the same lease"),
        ("https://b/v1/fences/f/records/lease", "not the same lease"),
        ("https://b/", "not the same lease"),
        ("https://", "no valid Location"),
    ] {
        let error = redirect(from, location).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains(detail) && text.contains("https://a"),
            "{location}: {text}"
        );
        assert!(!text.contains("hunter2"), "{text}");
        assert!(!error.is_outcome_unknown() && !error.is_lost() && !error.is_retryable());
    }
    for from in ["https://a/v1/fences/f/records/k", "https://a/v1/transactions"] {
        assert!(redirect(from, from).is_err(), "{from}");
    }
}

/// Starts a server that redirects as a gateway of version 0.1.4 does: to this port, or else to itself.
async fn redirecting_server(to: Option<u16>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let location = format!("http://127.0.0.1:{}/v1/fences/f/lease", to.unwrap_or(port));
    let response = axum::response::Redirect::temporary(&location);
    let routes = axum::Router::new().fallback(move |_body: String| std::future::ready(response.clone()));
    tokio::spawn(axum::serve(listener, routes).into_future());
    port
}

#[tokio::test]
async fn lease_requests_follow_a_redirect_but_no_circle() {
    let gateway = sqlite_gateway(|_| {}).await;
    let redirected = client(redirecting_server(Some(gateway.port)).await);
    let grant = redirected
        .acquire_grant(&fence("f"), &once(LONG_TTL))
        .await
        .unwrap();
    redirected.renew(&grant.fence, &grant.token).await.unwrap();
    let circling = client(redirecting_server(None).await);
    let error = circling.renew(&grant.fence, &grant.token).await.unwrap_err();
    assert!(error.to_string().contains("too many redirects"), "{error}");
}
