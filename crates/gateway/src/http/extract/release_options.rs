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
    pub async fn or_from_body(self, gateway: &Arc<Gateway>, request: Request) -> Result<Self, ApiError> {
        if self.is_unused() || self.outcome().is_some() {
            return Ok(self);
        }
        match OptionalJson::from_request(request, gateway).await {
            Ok(OptionalJson(options)) => Ok(options),
            Err(error) => Err(error.append(UNREADABLE_BODY_ADVICE)),
        }
    }

    pub fn is_unused(&self) -> bool {
        self.unused == Some(true)
    }

    /// Returns the reported outcome, or `None` if the lease was unused or none was reported.
    pub fn outcome(&self) -> Option<Outcome> {
        let exit_code = self.exit_code;
        if self.is_unused() {
            None
        } else if self.failed == Some(true) {
            Some(Outcome::Failed { exit_code })
        } else {
            exit_code.map(Outcome::of_exit_code)
        }
    }
}
