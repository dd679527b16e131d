//! The history of a fence: who held it, and how each lease ended.

use std::time::Duration;

use futures::stream::BoxStream;
use reqwest::Method;
use serde::Deserialize;

use super::{Client, ClientError, HistoryEntry, path};
use crate::{
    http_api::{ScheduledTimeInfo, ScheduledTimeList},
    name::FenceName,
    overview::Overview,
};

#[derive(Deserialize)]
struct LastSuccess {
    since_success_ms: Option<u64>,
}

impl Client {
    /// Returns the holders of a fence, newest first, the present one included.
    ///
    /// # Errors
    /// As the gateway and its store fail. A gateway without a history answers `route-not-found`.
    pub fn history(&self, fence: &FenceName) -> BoxStream<'static, Result<HistoryEntry, ClientError>> {
        self.list(history_path(fence), "history", ("", ""))
    }

    /// Returns the latest 30 scheduled times of a job, oldest first, and what became of each.
    ///
    /// # Errors
    /// As [`Client::history`].
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn scheduled_times(&self, fence: &FenceName) -> Result<Vec<ScheduledTimeInfo>, ClientError> {
        let request = self.request(Method::GET, &format!("{}/times", path::fence(fence)));
        Ok(self.send(request).await?.json::<ScheduledTimeList>()?.times)
    }

    /// Returns the time since a run under the fence or one of its slots last succeeded, by the clock of the
    /// database. If the history has jobs, only they count.
    ///
    /// # Errors
    /// As [`Client::history`].
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn last_success(&self, fence: &FenceName) -> Result<Option<Duration>, ClientError> {
        let request = self.request(Method::GET, &(history_path(fence) + "?limit=1"));
        let answer: LastSuccess = self.send(request).await?.json()?;
        Ok(answer.since_success_ms.map(Duration::from_millis))
    }

    /// Returns the overview of the fences with a prefix, or `None` from a gateway before version 0.1.6.
    #[doc(hidden)]
    pub async fn overview(&self, prefix: &str, limit: u32) -> Result<Option<Overview>, ClientError> {
        let query = [("prefix", prefix.to_owned()), ("limit", limit.to_string())];
        let request = self.request(Method::GET, "/v1/troubles").query(&query);
        let overview: Overview = match self.send(request).await {
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => return Ok(None),
            response => response?.json()?,
        };
        Ok((!overview.servers.is_empty()).then_some(overview))
    }
}

fn history_path(fence: &FenceName) -> String {
    format!("{}/history", path::fence(fence))
}
