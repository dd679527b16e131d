//! The options with which a release reports how its job has ended.
//!
//! These options belong in the query. But an acquisition has its options in the body, so clients send these
//! there, too. If the body were ignored, a failure would go unrecorded.

use std::sync::Arc;

use axum::extract::{FromRequest, Request};
use fencegate::{Outcome, internal::handler::problem::ApiError};
use serde::Deserialize;

use super::OptionalJson;
use crate::http::Gateway;

const UNREADABLE_BODY_ADVICE: &str = "The lease was not released, because the body may report a failure. \
    Send the release again without a body, and with ?failed=true if the work has failed";

/// The options `unused`, `failed` and `exit_code`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseOptions {
    pub unused: Option<bool>,
    pub failed: Option<bool>,
    pub exit_code: Option<i32>,
}

impl ReleaseOptions {
    /// Returns these options, or those in the request's body if these say nothing about the job's end.
    /// `failed=false` yields to the body, because a client may send it by default.
    pub async fn or_from_body(self, gateway: &Arc<Gateway>, request: Request) -> Result<Self, ApiError> {
        if self.is_unused() || self.failed == Some(true) || self.exit_code.is_some() {
            return Ok(self);
        }
        match OptionalJson::<Self>::from_request(request, gateway).await {
            Ok(OptionalJson(body)) => Ok(Self {
                failed: body.failed.or(self.failed),
                ..body
            }),
            Err(error) => Err(error.append(UNREADABLE_BODY_ADVICE)),
        }
    }

    pub fn is_unused(&self) -> bool {
        self.unused == Some(true)
    }

    /// Returns the reported outcome, or `None` if the lease was unused or none was reported.
    pub fn outcome(&self) -> Option<Outcome> {
        match (self.failed, self.exit_code) {
            _ if self.is_unused() => None,
            (Some(true), exit_code) => Some(Outcome::Failed { exit_code }),
            (_, Some(exit_code)) => Some(Outcome::of_exit_code(exit_code)),
            (Some(false), None) => Some(Outcome::Succeeded),
            (None, None) => None,
        }
    }
}
