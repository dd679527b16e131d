//! Calls of a lock service without [`Locks`](fencegate::Locks). They need no turn, and have the default
//! timeout.

use async_trait::async_trait;
use fencegate::{
    Error, FenceName, LockStatus,
    internal::{
        lock::{Attempt, Lock, LockRequest, LockService, RequestTimeout, Term},
        types::token::LockOwner,
    },
};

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
