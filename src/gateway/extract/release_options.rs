//! The options with which a release reports how its job has ended.
//!
//! These options belong in the query. But an acquisition has its options in the body, so clients send these
//! there, too. If the body were ignored, a failed job would count as done.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use serde_json::{Map, Value};

use super::{parse_json, read_body, without_surroundings};
use crate::{fence::Outcome, gateway::Gateway, name::FenceName};

/// A release needs no body, so it does not wait long for one that was announced by mistake.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// The options `unused`, `failed` and `exit_code`.
#[derive(Default, PartialEq)]
pub struct ReleaseOptions {
    pub unused: bool,
    pub failed: bool,
    pub exit_code: Option<i32>,
}

impl ReleaseOptions {
    /// Returns these options, or those in the body if none is set. The body never fails a release: if it
    /// cannot be read, it is ignored with a warning.
    pub async fn or_from_body(self, gateway: &Gateway, fence: &FenceName, body: Body) -> Self {
        if self != Self::default() || body.is_end_stream() {
            return self;
        }
        match read_fields(gateway, body).await {
            Ok(fields) => Self::from_fields(&fields),
            Err(cause) => {
                tracing::warn!(
                    %fence,
                    cause,
                    "body of a release ignored, so a failed job may count as done: put `failed` and \
                     `exit_code` into the query"
                );
                self
            }
        }
    }

    fn from_fields(fields: &Map<String, Value>) -> Self {
        let text = |name| match fields.get(name)? {
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        let is_true = |name| text(name).is_some_and(|text| text.eq_ignore_ascii_case("true"));
        Self {
            unused: is_true("unused"),
            failed: is_true("failed"),
            exit_code: text("exit_code").and_then(|text| text.parse().ok()),
        }
    }

    /// Returns the reported outcome, or `None` if the lease was unused or none was reported. For a scheduled
    /// run, a release without any option counts as a success.
    pub fn outcome(&self) -> Option<Outcome> {
        let exit_code = self.exit_code;
        match (self.unused, self.failed) {
            (true, _) => None,
            (false, true) => Some(Outcome::Failed { exit_code }),
            (false, false) => exit_code.map(Outcome::of_exit_code),
        }
    }
}

/// Reads a JSON object, or a form as `curl -d failed=true` sends it. The error is a cause for the log, and
/// quotes nothing from the body.
async fn read_fields(gateway: &Gateway, body: Body) -> Result<Map<String, Value>, String> {
    // The report of a failure may have a long log beside its options.
    let limit = gateway.config.max_value.max(gateway.config.max_json);
    let read = tokio::time::timeout(BODY_TIMEOUT, read_body(gateway, body, limit)).await;
    let read = read.map_err(|_| "the body was not read within a second")?;
    let (bytes, _permit) = read.map_err(|error| error.detail().to_owned())?;
    match without_surroundings(&bytes) {
        json @ [b'{', ..] => parse_json(json).map_err(|_| "the body is not valid JSON".into()),
        [b'-', b'-', ..] => Err("the body is multipart".into()),
        [0x1f, 0x8b, ..] => Err("the body is compressed".into()),
        form => Ok(parse_form(form)),
    }
}

fn parse_form(form: &[u8]) -> Map<String, Value> {
    let fields = url::form_urlencoded::parse(form);
    fields.map(|(name, value)| (name.into(), value.into())).collect()
}
