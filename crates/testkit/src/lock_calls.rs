//! Calls of a lock service without [`Locks`](fencegate::Locks). They need no turn, and have the default
//! timeout.

use std::sync::Arc;

use async_trait::async_trait;
use fencegate::{
    ConnectError, Error, FenceName, LockStatus,
    internal::{
        connect::{self, UrlSource},
        lock::{Attempt, Lock, LockRequest, LockService, RequestTimeout, Term},
        types::token::LockOwner,
    },
};
use futures::FutureExt;

pub type LockHandle = Arc<dyn LockService>;

pub fn open_lock_service(url: impl Into<UrlSource>) -> Result<LockHandle, ConnectError> {
    let opened = connect::open_lock_service(Some(url.into()), "sqlite:").now_or_never();
    let service = opened.expect("opening contacts no server")?;
    Ok(service.expect("the URL names a lock service"))
}

#[async_trait]
pub trait LockCalls: LockService {
    async fn acquire_lock(&self, request: &LockRequest) -> Result<Lock, Error> {
        self.acquire(request, &Attempt::exempt(RequestTimeout::DEFAULT))
            .await
    }

    async fn renew_lock(&self, fence: &FenceName, owner: &LockOwner) -> Result<Term, Error> {
        self.renew(fence, owner, RequestTimeout::DEFAULT).await
    }

    async fn release_lock(&self, fence: &FenceName, owner: &LockOwner) -> Result<bool, Error> {
        self.release(fence, owner, RequestTimeout::DEFAULT).await
    }

    async fn lock_status(&self, fence: &FenceName) -> Result<LockStatus, Error> {
        self.status(fence, RequestTimeout::DEFAULT).await
    }
}

impl<T: LockService + ?Sized> LockCalls for T {}
