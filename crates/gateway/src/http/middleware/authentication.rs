//! Which requests need a credential. `auth` verifies the credentials.

use std::sync::Arc;

use axum::{
    extract::{MatchedPath, Request},
    http::header,
};
use axum_server::tls::TlsInfo;
use fencegate::internal::handler::problem::ApiError;

use crate::http::{
    Gateway,
    api::{LIVEZ_PATH, METRICS_PATH, READYZ_PATH},
    auth::{AuthenticatedClient, Principal, Rights},
};

/// Authenticates the client of a request, and adds the [`AuthenticatedClient`] to the request. Rejects a
/// request from another web site if it would get rights without an `Authorization` header.
pub(super) fn authenticate(gateway: &Gateway, request: &mut Request) -> Result<Principal, ApiError> {
    let authenticated = identify_client(gateway, request)?;
    let client = authenticated.client.clone();
    // No handler needs the credential.
    request.headers_mut().remove(header::AUTHORIZATION);
    request.extensions_mut().insert(authenticated);
    Ok(client)
}

fn identify_client(gateway: &Gateway, request: &Request) -> Result<AuthenticatedClient, ApiError> {
    let Some(authentication) = &gateway.config.authentication else {
        gateway.own_origin.check_host(request)?;
        gateway.own_origin.check_origin(request)?;
        return Ok(gateway.anonymous.clone());
    };
    let tls = request.extensions().get::<Arc<TlsInfo>>();
    match authentication.authenticate(request.headers(), tls.map(Arc::as_ref)) {
        Ok(authenticated) => {
            // Prevent cross-site request forgery. A browser attaches a client certificate automatically, but
            // not a bearer token, so only requests without that header need the check.
            if !request.headers().contains_key(header::AUTHORIZATION) {
                gateway.own_origin.check_origin(request)?;
            }
            Ok(authenticated)
        }
        Err(_) if is_public(gateway, request) => Ok(AuthenticatedClient::anonymous(Rights::default())),
        Err(error) => Err(error),
    }
}

/// Returns whether a route needs no authentication: health, the API's description and the dashboard's page,
/// which contain no data.
fn is_public(gateway: &Gateway, request: &Request) -> bool {
    let route = request.extensions().get::<MatchedPath>();
    match route.map(MatchedPath::as_str) {
        Some(LIVEZ_PATH | READYZ_PATH | "/" | "/openapi.json" | "/openapi-portable.json") => true,
        Some(METRICS_PATH) => gateway.config.open_metrics,
        _ => false,
    }
}
