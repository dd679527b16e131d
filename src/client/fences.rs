//! Fences: their holders, and whether a token may write.

use futures::stream::BoxStream;
use reqwest::Method;

use super::{Client, ClientError, FenceInfo, FenceStatus, HolderInfo, path, request::with_token};
use crate::types::{name::FenceName, token::Token};

impl Client {
    /// Lists the fences whose names begin with `prefix`, in byte order. Fences that the client has no right
    /// to read are left out.
    ///
    /// The stream requests each page when you poll it, and you can drop it at any time.
    ///
    /// # Errors
    /// If a page fails, the stream yields one of the [common errors](crate::client#errors) and ends.
    pub fn fences(&self, prefix: &str) -> BoxStream<'static, Result<FenceInfo, ClientError>> {
        self.list(path::FENCES_PATH.to_owned(), "fences", &[("prefix", prefix)])
    }

    /// Like [`Self::fences`], but the gateway leaves out the fences that are not held.
    #[doc(hidden)]
    pub fn held_fences(&self, prefix: &str) -> BoxStream<'static, Result<FenceInfo, ClientError>> {
        self.list(
            path::FENCES_PATH.to_owned(),
            "fences",
            &[("prefix", prefix), ("held", "true")],
        )
    }

    /// Returns a fence and its holder, or `None` if its lock is free and the database has no such fence: it
    /// was never acquired, or was deleted as idle.
    ///
    /// # Errors
    /// Returns the [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
    pub async fn fence(&self, fence: &FenceName) -> Result<Option<FenceStatus>, ClientError> {
        match self.send(self.request(Method::GET, &path::fence(fence))).await {
            Err(error) if error.is_problem("fence-not-found") => Ok(None),
            answer => answer?.json().map(Some),
        }
    }

    /// Returns the holder of a fence, or `None` if the fence is free. While the lock service is down, this is
    /// the holder that the database has stored.
    ///
    /// # Errors
    /// Returns the [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// A dropped future leaves nothing behind, because the request only reads.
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

    /// Checks whether a token may write now. Use this before you act on a resource outside the database.
    ///
    /// Unlike a fenced write, the check is no guarantee: another client may acquire the fence right after it.
    ///
    /// # Errors
    /// Returns an error for which [`ClientError::is_refused`] is true if the token may not write, or one of
    /// the [common errors](crate::client#errors).
    ///
    /// # Cancel safety
    /// You can drop the future at any time. The gateway may still record a refused check as a rejection.
    pub async fn check(&self, fence: &FenceName, token: &Token) -> Result<(), ClientError> {
        let request = self.request(Method::POST, &format!("{}/check", path::fence(fence)));
        self.send(with_token(request, token)).await.map(drop)
    }
}
