//! Fences: their holders, and whether a token may write.

use futures::stream::BoxStream;
use reqwest::Method;

use super::{Client, ClientError, FenceInfo, FenceStatus, HolderInfo, path, request::with_token};
use crate::{name::FenceName, token::Token};

impl Client {
    /// Returns the fences with names that begin with `prefix`, in byte order.
    ///
    /// # Errors
    /// As the gateway and its store fail.
    pub fn fences(&self, prefix: &str) -> BoxStream<'static, Result<FenceInfo, ClientError>> {
        self.list(path::FENCES_PATH.to_owned(), "fences", ("prefix", prefix))
    }

    /// Returns a fence and its holder, or `None` if the fence was never acquired.
    ///
    /// # Errors
    /// As the gateway and its store fail.
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn fence(&self, fence: &FenceName) -> Result<Option<FenceStatus>, ClientError> {
        match self.send(self.request(Method::GET, &path::fence(fence))).await {
            Err(error) if error.is_problem("fence-not-found") => Ok(None),
            answer => answer?.json().map(Some),
        }
    }

    /// Returns the holder of a fence, or `None` if it is free. While the lock service is down, this is the
    /// holder that the database knows.
    ///
    /// # Errors
    /// As the gateway and its store fail.
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn holder(&self, fence: &FenceName) -> Result<Option<HolderInfo>, ClientError> {
        let Some(FenceStatus { holder, info, .. }) = self.fence(fence).await? else {
            return Ok(None);
        };
        let in_database = HolderInfo {
            number: Some(info.number),
            label: info.label,
            expires_in_ms: info.expires_in_ms,
            external: false,
        };
        Ok(holder.or(info.held.then_some(in_database)))
    }

    /// Checks whether a token may write now, for resources outside the store. The answer is already old when
    /// it arrives.
    ///
    /// # Errors
    /// [`ClientError::is_refused`] if it may not.
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn check(&self, fence: &FenceName, token: &Token) -> Result<(), ClientError> {
        let request = self.request(Method::POST, &format!("{}/check", path::fence(fence)));
        self.send(with_token(request, token)).await.map(drop)
    }
}
