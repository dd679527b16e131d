//! The history of a fence: who held it, and how each lease ended.

use std::time::Duration;

use futures::stream::BoxStream;
use reqwest::Method;
use serde::Deserialize;

use super::{Client, ClientError, HistoryEntry, path};
use crate::{
    api::bodies::{ScheduledTimeInfo, ScheduledTimeList},
    types::name::FenceName,
};

#[derive(Deserialize)]
struct LastSuccess {
    since_success_ms: Option<u64>,
}

impl Client {
    /// Lists the leases of a fence, newest first, including the current one. Leases that were released within
    /// a second are left out, unless they were jobs or replaced an expired lease.
    ///
    /// The stream requests each page when you poll it, and you can drop it at any time.
    ///
    /// # Errors
    /// If a page fails, the stream yields one of the [common errors](crate::client#errors) and ends.
    pub fn history(&self, fence: &FenceName) -> BoxStream<'static, Result<HistoryEntry, ClientError>> {
        self.list(history_path(fence), "history", &[])
    }

    /// Returns the latest 30 scheduled times of a job, oldest first, each with its outcome.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::history`].
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn scheduled_times(&self, fence: &FenceName) -> Result<Vec<ScheduledTimeInfo>, ClientError> {
        let request = self.request(Method::GET, &format!("{}/times", path::fence(fence)));
        Ok(self.send(request).await?.json::<ScheduledTimeList>()?.times)
    }

    /// Returns the time since a run under the fence or one of its slots last succeeded, by the clock of the
    /// database. Returns `None` if the history has no successful run.
    ///
    /// If the history has jobs, only they count, so that an operator's manual lease does not hide their
    /// failures.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::history`].
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn last_success(&self, fence: &FenceName) -> Result<Option<Duration>, ClientError> {
        let request = self.request(Method::GET, &(history_path(fence) + "?limit=1"));
        let answer: LastSuccess = self.send(request).await?.json()?;
        Ok(answer.since_success_ms.map(Duration::from_millis))
    }

    /// Returns the overview of the fences with a prefix. The gateway's crate has its type.
    #[doc(hidden)]
    pub async fn overview<T: serde::de::DeserializeOwned>(
        &self,
        prefix: &str,
        limit: u32,
    ) -> Result<T, ClientError> {
        let query = [("prefix", prefix.to_owned()), ("limit", limit.to_string())];
        let request = self.request(Method::GET, "/v1/troubles").query(&query);
        self.send(request).await?.json()
    }
}

fn history_path(fence: &FenceName) -> String {
    format!("{}/history", path::fence(fence))
}
