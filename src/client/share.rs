//! Sharing fences among workers, through a gateway.

use std::{fmt::Display, time::Duration};

use reqwest::Method;
use serde_json::json;

use super::{Client, ClientError, path, request::RequestKind};
use crate::{
    api::bodies::ShareResponse,
    fence::{ShareAdvice, ShareRequest},
    lease::{
        AcquireOptions, Lease, MAX_SLOTS,
        share::{ShareProvider, share},
    },
    types::name::{FenceName, NameError},
};

/// The next poll goes to another gateway after this time, so that a silent one does not keep fences idle.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

impl Client {
    /// Divides fences evenly among all workers that call this for the same `group`, and runs `work` for each
    /// fence that this worker holds. See [`Locks::share`](crate::Locks::share).
    ///
    /// The client needs the right `lease` on the group, on its slots, and on all fences.
    ///
    /// # Errors
    /// Returns the error of the first call of `names`, [`ClientError::Request`] if the group's name is
    /// invalid, and the [common errors](crate::client#errors) that are not temporary. A gateway whose
    /// database is SQLite responds with a [`ClientError::Problem`] named `not-allowed`.
    ///
    /// # Cancel safety
    /// If you drop the future, all work is dropped, and the leases are released in the background.
    pub async fn share<I, E>(
        &self,
        group: impl TryInto<FenceName, Error: Into<NameError>>,
        names: impl AsyncFnMut() -> Result<I, E>,
        ttl: Duration,
        work: impl AsyncFn(&Lease<Client>) -> Result<(), E>,
        stop: impl Future<Output = ()>,
    ) -> Result<(), E>
    where
        I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
        E: From<ClientError> + Display,
    {
        let group = group
            .try_into()
            .map_err(|error| ClientError::Request(Into::<NameError>::into(error).to_string()))?;
        share(self, group, names, ttl, work, stop).await
    }
}

impl ShareProvider for Client {
    async fn join_group(
        &self,
        group: FenceName,
        options: AcquireOptions,
    ) -> Result<Lease<Self>, ClientError> {
        self.acquire_slot(&group, MAX_SLOTS, options).await
    }

    async fn acquire_if_free(
        &self,
        fence: FenceName,
        options: AcquireOptions,
    ) -> Result<Option<Lease<Self>>, ClientError> {
        match self.acquire_with(&fence, options).await {
            Err(error) if error.is_held() || error.is_problem("lock-external") => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    async fn advise(&self, request: ShareRequest) -> Result<ShareAdvice, ClientError> {
        let candidates: Vec<_> = request.candidates.iter().map(FenceName::as_str).collect();
        let body = json!({
            "total": request.total,
            "held": request.held,
            "candidates": candidates,
            "sits_out": request.sits_out,
        });
        let path = format!("{}/share", path::fence(&request.slot));
        let request = self
            .request(Method::POST, &path)
            .json(&body)
            .timeout(POLL_TIMEOUT);
        let response: ShareResponse = self.send_once_as(RequestKind::Retried, request).await?.json()?;
        let free: Result<_, _> = response.free.into_iter().map(FenceName::try_from).collect();
        Ok(ShareAdvice {
            quota: response.quota,
            free: free.map_err(|error| ClientError::Unexpected(error.to_string()))?,
        })
    }
}
