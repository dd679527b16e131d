//! Redlock: locks in several Redis servers that do not know each other.
//!
//! A lock is held while a majority of the servers has it, so any minority may be down, slow, or without its
//! data:
//!
//! 1. Request the lock from all servers at once.
//! 2. It is acquired if a majority grants it. It is valid for its TTL, counted from before the requests, less
//!    an allowance for clocks that run at different speeds.
//! 3. Otherwise release it on all servers, also on those that did not answer, and try again after a random
//!    pause.
//!
//! A server that was restarted without its data has forgotten its locks, and could help a second client to a
//! majority. So each server stores when it was first used, and its vote does not count for one TTL from then
//! on. In a new installation, where all servers that answer are new, all votes count. If two clients hold a
//! lock all the same, the database lets only the later one write.
//!
//! The servers should have no replicas: one that takes over may lack the last locks, and still has the time
//! of the first use.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    Attempt, Lock, LockHolder, LockRequest, LockService, LockServiceAdmin, LockStatus, Poll, RequestTimeout,
    Server, Term,
    redis::{RedisLocks, StoredLock, finish_in_background},
    slow_servers::HEDGE_DELAY,
};
use crate::{
    database::DatabaseId,
    error::Error,
    net::server_url::UrlSource,
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::LockOwner},
};

/// How often a request is repeated after its wait, while it is refused although no client has a majority.
const SPLIT_VOTE_RETRIES: usize = 6;

/// The lock service in several independent Redis servers. Clones share the connections.
#[derive(Clone)]
pub struct Redlock {
    servers: Arc<[RedisLocks]>,
}

impl Redlock {
    /// Uses the servers of a URL: `redlock://user:password@a:6379,b:6379,c:6379/0?prefix=fencegate/locks`, or
    /// `redlocks://...` over TLS. User, password and the number of the database are the same for all. Does
    /// not connect yet.
    ///
    /// # Errors
    /// Returns [`Error::LockServiceUrl`] if the URL is invalid, or if a certificate file cannot be used. The
    /// URL needs an odd number of different servers, and at least three.
    pub fn connect(url: impl Into<UrlSource>) -> Result<Self, Error> {
        let servers = RedisLocks::of_url("redlock", &url.into())?.into();
        Ok(Self { servers })
    }

    fn majority(&self) -> usize {
        self.servers.len() / 2 + 1
    }

    /// Calls all servers at once. The answers come in the order of their arrival.
    fn call_all<F: Future>(&self, call: impl Fn(RedisLocks) -> F) -> FuturesUnordered<F> {
        self.servers.iter().cloned().map(call).collect()
    }

    /// Returns the next answer. Once a majority has `answered`, gives up on servers that are much slower.
    /// Otherwise one silent server would hold up all clients that have split the votes of the others.
    async fn next_answer<F: Future>(
        &self,
        calls: &mut FuturesUnordered<F>,
        answered: usize,
        sent: Moment,
    ) -> Option<F::Output> {
        if answered < self.majority() {
            return calls.next().await;
        }
        tokio::time::timeout(sent.elapsed().max(HEDGE_DELAY), calls.next())
            .await
            .ok()?
    }

    /// Calls all servers at once, and returns when a majority has succeeded. The other calls go on in the
    /// background.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] or [`Error::ExternalLock`] if so many servers report one of them that no
    /// majority is left. Returns [`Error::LockServiceUnavailable`] if too few servers respond.
    async fn call_majority<T, F>(&self, call: impl Fn(RedisLocks) -> F) -> Result<Vec<T>, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let mut calls = self.call_all(call);
        let (mut successes, mut refusals, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        while successes.len() < self.majority()
            && self.servers.len() - refusals.len() >= self.majority()
            && let Some(answer) = calls.next().await
        {
            match answer {
                Ok(success) => successes.push(success),
                Err(refusal @ (Error::LeaseLost | Error::ExternalLock(_))) => refusals.push(refusal),
                Err(failure) => failures.push(failure),
            }
        }
        finish_in_background(calls.for_each(async |_| ()));
        if successes.len() >= self.majority() {
            return Ok(successes);
        }
        let is_refused = self.servers.len() - refusals.len() < self.majority();
        match refusals.pop().filter(|_| is_refused) {
            Some(refusal) => Err(refusal),
            None => Err(self.unavailable("too few servers answer", &failures)),
        }
    }

    /// Requests a lock from all servers once. Returns `None` if no majority grants it, and another client
    /// holds it on at least one server.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock is released in the background.
    async fn try_acquire(
        &self,
        request: &LockRequest,
        timeout: RequestTimeout,
    ) -> Result<Option<Lock>, Error> {
        let sent = Moment::now();
        let mut calls = self.call_all(|server| {
            let request = request.clone();
            // Do not wait for a server that restarts, because the other servers can form a majority.
            async move { server.try_acquire(&request, sent, timeout).await }
        });
        // Dropping an element of `granted` releases the lock on that server, as does dropping a call.
        let (mut granted, mut expiries, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        let (mut known_servers, mut granted_by_known) = (0, 0);
        while granted_by_known < self.majority()
            && self.servers.len() - expiries.len() >= self.majority()
            && let Some(answer) = self
                .next_answer(&mut calls, granted.len() + expiries.len(), sent)
                .await
        {
            match answer {
                Ok(answer) => {
                    let is_known = answer.age >= request.ttl;
                    known_servers += usize::from(is_known);
                    match answer.acquired {
                        Some(release_on_drop) => {
                            granted.push(release_on_drop);
                            granted_by_known += usize::from(is_known);
                        }
                        None => expiries.push(answer.expires_in.unwrap_or(Duration::MAX)),
                    }
                }
                Err(failure) => failures.push(failure),
            }
        }
        let votes = if known_servers == 0 {
            granted.len()
        } else {
            granted_by_known
        };
        if votes >= self.majority() {
            granted
                .into_iter()
                .for_each(background_release::UndoGuard::disarm);
            // The other servers take part too, so that the lock outlives any of these.
            finish_in_background(calls.for_each(async |answer| {
                if let Some(release_on_drop) = answer.ok().and_then(|answer| answer.acquired) {
                    release_on_drop.disarm();
                }
            }));
            return Ok(Some(Lock {
                number: None,
                term: term(sent, request.ttl),
            }));
        }
        if expiries.is_empty() {
            let mut detail = format!("only {votes} of {} servers grant the lock", self.servers.len());
            if votes < granted.len() {
                let ttl = humantime::format_duration(request.ttl);
                detail += &format!("; one that was restarted without its data does not count for {ttl}");
            }
            return Err(self.unavailable(&detail, &failures));
        }
        // A majority is free when so many of the other clients' locks have expired.
        expiries.sort_unstable();
        let missing = self.majority().saturating_sub(granted.len());
        request
            .poll
            .end_pause_after(expiries.get(missing.saturating_sub(1)).copied());
        Ok(None)
    }

    /// Returns the holder that a majority of the servers has. Its `expires_in` is the time until it loses
    /// that majority.
    fn majority_holder(&self, locks: &[Option<StoredLock>]) -> Option<LockHolder> {
        locks.iter().flatten().find_map(|lock| {
            let same = locks.iter().flatten().filter(|other| other.id == lock.id);
            let mut expiries: Vec<_> = same
                .map(|other| other.holder.expires_in.unwrap_or(Duration::MAX))
                .collect();
            expiries.sort_unstable_by(|a, b| b.cmp(a));
            let expires_in = *expiries.get(self.majority() - 1)?;
            Some(LockHolder {
                expires_in: Some(expires_in).filter(|time| *time != Duration::MAX),
                ..lock.holder.clone()
            })
        })
    }

    fn unavailable(&self, detail: &str, failures: &[Error]) -> Error {
        let addresses: Vec<_> = self.servers.iter().map(RedisLocks::address).collect();
        let failures: String = failures.iter().map(|failure| format!("; {failure}")).collect();
        Error::LockServiceUnavailable {
            service: format!("redlock at {}", addresses.join(",")),
            detail: format!("{detail}{failures}"),
        }
    }
}

/// Returns the term for which a majority certainly holds a lock. It is shorter than the TTL, because the
/// servers' clocks may run 1 % faster, and count whole milliseconds.
fn term(sent: Moment, ttl: Duration) -> Term {
    Term {
        ttl,
        deadline: sent + ttl.saturating_sub(ttl / 100 + Duration::from_millis(2)),
    }
}

#[async_trait]
impl LockService for Redlock {
    fn name(&self) -> &'static str {
        "redlock"
    }

    async fn acquire(&self, request: &LockRequest, attempt: &Attempt) -> Result<Lock, Error> {
        let subscriptions = OnceLock::new();
        let timeout = attempt.request_timeout;
        let try_acquire = || async {
            attempt.acquire_permit().await?;
            let lock = self.try_acquire(request, timeout).await?;
            if lock.is_none() && !request.wait.is_zero() {
                subscriptions.get_or_init(|| {
                    self.servers
                        .iter()
                        .map(|server| server.subscribe(request))
                        .collect::<Vec<_>>()
                });
            }
            Ok::<_, Error>(lock)
        };
        let acquired = request.poll.until_acquired(request.wait, attempt, try_acquire);
        if let Some(lock) = acquired.await? {
            return Ok(lock);
        }
        // Clients that have split the votes all give their locks back. If they all reported a holder, each
        // would skip its job.
        let (mut retries, mut pauses) = (0, Poll::pauses());
        loop {
            let holder = self.status(&request.fence, timeout).await?.holder;
            if holder.is_some() || retries == SPLIT_VOTE_RETRIES {
                return Err(Error::Held {
                    fence: request.fence.clone(),
                    holder: holder.map(Box::new),
                });
            }
            retries += 1;
            request.poll.pause(pauses.next_pause(), attempt).await;
            if let Some(lock) = try_acquire().await? {
                return Ok(lock);
            }
        }
    }

    async fn renew(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        let sent = Moment::now();
        let renew = |server: RedisLocks| {
            let (fence, owner) = (fence.clone(), *owner);
            async move { server.renew(&fence, &owner, timeout).await }
        };
        let terms = self.call_majority(renew).await?;
        let ttl = terms.iter().map(|term| term.ttl).min().unwrap_or_default();
        Ok(term(sent, ttl))
    }

    async fn release(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        let release = |server: RedisLocks| {
            let (fence, owner) = (fence.clone(), *owner);
            async move { server.release(&fence, &owner, timeout).await }
        };
        Ok(self.call_majority(release).await?.contains(&true))
    }

    async fn abandon(&self, request: &LockRequest, timeout: RequestTimeout) -> Result<(), Error> {
        let abandon = |server: RedisLocks| {
            let request = request.clone();
            async move { server.abandon(&request, timeout).await }
        };
        self.call_majority(abandon).await.map(drop)
    }
}

#[async_trait]
impl LockServiceAdmin for Redlock {
    async fn servers(&self) -> Vec<Server> {
        let servers = join_all(self.servers.iter().map(RedisLocks::servers)).await;
        servers.into_iter().flatten().collect()
    }

    async fn force_release(&self, fence: &FenceName, database: &DatabaseId) -> Result<(), Error> {
        let release = |server: RedisLocks| {
            let (fence, database) = (fence.clone(), database.clone());
            async move { server.force_release(&fence, &database).await }
        };
        self.call_majority(release).await.map(drop)
    }

    async fn holder_database(&self, fence: &FenceName) -> Result<DatabaseId, Error> {
        let read = |server: RedisLocks| {
            let fence = fence.clone();
            async move { server.stored_lock(&fence, RequestTimeout::DEFAULT).await }
        };
        // Any majority includes a server that has the holder's lock.
        let locks = self.call_majority(read).await?;
        let locks: Vec<_> = locks.into_iter().flatten().collect();
        let copies = |lock: &&StoredLock| locks.iter().filter(|other| other.id == lock.id).count();
        let lock = locks.iter().max_by_key(copies);
        Ok(lock.map(|lock| lock.database.clone()).unwrap_or_default())
    }

    async fn status(&self, fence: &FenceName, timeout: RequestTimeout) -> Result<LockStatus, Error> {
        let mut calls = self.call_all(|server| async move { server.stored_lock(fence, timeout).await });
        let (mut locks, mut failures) = (Vec::new(), Vec::new());
        let sent = Moment::now();
        while let Some(answer) = self.next_answer(&mut calls, locks.len(), sent).await {
            match answer {
                Ok(lock) => locks.push(lock),
                Err(failure) => failures.push(failure),
            }
            let free = locks.iter().filter(|lock| lock.is_none()).count();
            let holder = self.majority_holder(&locks);
            if holder.is_some() || free >= self.majority() {
                return Ok(LockStatus {
                    holder,
                    waiting: None,
                });
            }
        }
        if locks.len() >= self.majority() {
            Ok(LockStatus::default())
        } else {
            Err(self.unavailable("too few servers answer", &failures))
        }
    }
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.servers.iter()).finish()
    }
}
