//! The client of a request, with its rights, and the extractors that check them.

use std::sync::Arc;

use axum::{extract::FromRequestParts, http::request::Parts};
use fencegate::{
    FenceName,
    internal::handler::problem::{ApiError, types::FORBIDDEN},
};

use super::{ApiKeyId, AuthenticatedClient, Right, Rights};
use crate::http::extract::PathFence;

/// Name of clients that are not authenticated. No other client can have it.
const ANONYMOUS_NAME: &str = "anonymous";
const MAX_CLIENT_NAME_LENGTH: usize = 200;

/// The client of a request: its name and its rights. Cheap to clone.
#[derive(Clone)]
pub struct Principal(Arc<PrincipalData>);

#[derive(Clone)]
struct PrincipalData {
    name: Box<str>,
    rights: Rights,
    key_id: Option<ApiKeyId>,
}

/// Checks the name of a client, in the clients file or in a JWT. The error's message states the rule.
pub fn check_name(name: &str) -> Result<(), ClientNameError> {
    let is_text = (1..=MAX_CLIENT_NAME_LENGTH).contains(&name.len()) && !name.chars().any(char::is_control);
    if is_text && name != ANONYMOUS_NAME {
        Ok(())
    } else {
        Err(ClientNameError)
    }
}

/// A client cannot have this name.
#[derive(Debug, thiserror::Error)]
#[error(
    "a client's name must have 1 to {MAX_CLIENT_NAME_LENGTH} bytes and no control characters, and must not \
     be {ANONYMOUS_NAME:?}"
)]
pub struct ClientNameError;

impl Principal {
    /// An authenticated client.
    pub fn new(name: &str, rights: Rights) -> Result<Self, ClientNameError> {
        check_name(name)?;
        Ok(Self(Arc::new(PrincipalData {
            name: name.into(),
            rights,
            key_id: None,
        })))
    }

    /// A client that is not authenticated.
    pub fn anonymous(rights: Rights) -> Self {
        Self(Arc::new(PrincipalData {
            name: ANONYMOUS_NAME.into(),
            rights,
            key_id: None,
        }))
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns this client as it is known by one of its API keys.
    pub(super) fn with_key(&self, id: ApiKeyId) -> Self {
        Self(Arc::new(PrincipalData {
            key_id: Some(id),
            ..PrincipalData::clone(&self.0)
        }))
    }

    /// Returns the id of the API key that the client has presented, if it has presented one.
    pub(in crate::http) fn key_id(&self) -> Option<ApiKeyId> {
        self.0.key_id
    }

    pub fn is_anonymous(&self) -> bool {
        self.name() == ANONYMOUS_NAME
    }

    /// Returns whether the client has a right on a fence.
    pub fn has(&self, right: Right, fence: &FenceName) -> bool {
        self.0.rights.include(right, fence)
    }

    pub fn rights(&self) -> &Rights {
        &self.0.rights
    }

    /// Returns an error unless the client has one of these rights on the fence.
    pub fn require(&self, rights: &[Right], fence: &FenceName) -> Result<(), ApiError> {
        if rights.iter().any(|right| self.has(*right, fence)) {
            return Ok(());
        }
        let rights: Vec<_> = rights.iter().map(|right| right.as_str()).collect();
        let detail = format!(
            "the client needs the right {} on fence {fence}",
            rights.join(" or ")
        );
        Err(ApiError::new(FORBIDDEN, detail).fence(fence))
    }

    /// Returns an error unless the client has the right on all fences.
    pub fn require_on_all(&self, right: Right) -> Result<(), ApiError> {
        if self.rights().include_all_fences(right) {
            Ok(())
        } else {
            let detail = format!("the client needs the right {} on all fences", right.as_str());
            Err(ApiError::new(FORBIDDEN, detail))
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Principal {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let authenticated = parts.extensions.get::<AuthenticatedClient>();
        let principal = authenticated.map(|authenticated| authenticated.client.clone());
        principal.ok_or_else(|| ApiError::internal("the request did not pass the authentication middleware"))
    }
}

macro_rules! fence_extractors {
    ($($(#[$doc:meta])* $name:ident: $right:ident;)*) => {$(
        $(#[$doc])*
        pub struct $name(pub FenceName);

        impl<S: Sync> FromRequestParts<S> for $name {
            type Rejection = ApiError;

            async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
                let principal = Principal::from_request_parts(parts, state).await?;
                let PathFence(fence) = PathFence::from_request_parts(parts, state).await?;
                principal.require(&[Right::$right], &fence)?;
                Ok(Self(fence))
            }
        }
    )*};
}

fence_extractors! {
    /// The fence in the path. The client may acquire it.
    LeasableFence: Lease;
    /// The fence in the path. The client may write under it.
    WritableFence: Write;
    /// The fence in the path. The client may read its records, rows, status and history.
    ReadableFence: Read;
}
