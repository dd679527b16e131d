//! Sharing fences among workers. A slot of a semaphore makes this process a member of the group. Each second,
//! the member asks the database for its quota, and starts or stops an *owner* for each fence that has to
//! move. An owner holds one fence, and runs its work.
//!
//! All of this is advice. Only the leases decide who may write.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::atomic::Ordering,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{AcquireOptions, Lease, LeaseProvider, Locks, MAX_SLOTS, context, locks::UNLIMITED_WAIT};
use crate::{
    database::DatabaseError,
    error::Error,
    fence::{Outcome, ShareAdvice, ShareRequest},
    runtime::clock::Moment,
    types::name::{FenceName, NameError},
};

/// The pause between two polls, between two calls of work that returns, and after the work's first failure.
const PAUSE: Duration = Duration::from_secs(1);

/// How many fences a member acquires or releases at a time. Through a gateway, each needs a connection.
const MAX_REQUESTS: usize = 4;

impl Locks {
    /// Divides fences evenly among all workers that call this for the same `group`, and runs `work` for each
    /// fence that this worker holds. Returns after `stop` has completed. The database must be Postgres.
    ///
    /// ```no_run
    /// # async fn bill(_: &fencegate::GuardedPool) -> Result<(), fencegate::Error> { Ok(()) }
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let tenants = async || Ok(["tenant:1", "tenant:2", "tenant:3"]);
    /// let work = async |lease: &fencegate::Lease| bill(&lease.guard(&pool)).await;
    /// let stop = async { _ = tokio::signal::ctrl_c().await };
    /// locks.share("billing", tenants, fencegate::DEFAULT_TTL, work, stop).await
    /// # }
    /// ```
    ///
    /// `names` returns all fences of the group, and is called every second. If a later call fails, the worker
    /// keeps the last list.
    ///
    /// | if | then |
    /// | --- | --- |
    /// | the work returns `Ok` | it is called again after a second |
    /// | the work fails or panics | that is logged, and it restarts under a new lease after a growing pause |
    /// | the fence has to move | [`Lease::lost`] returns. The work can still write, and should return `Ok` |
    /// | the lease expires or is lost | the work is dropped |
    /// | `stop` completes | the worker leaves the group, and waits at most one TTL for its fences to move |
    ///
    /// The lease of a fence that has to move is no longer renewed. All work runs in the caller's task, so
    /// work that blocks delays the other fences. For `tokio::spawn`, write the closures as for
    /// [`Locks::lead`].
    ///
    /// # Errors
    /// - The error of the first call of `names`, or [`Error::Name`] if one of its names is invalid.
    /// - The errors of [`Locks::acquire_slot`] that are not temporary. Outages are only logged.
    /// - [`Error::Option`] if the database is SQLite.
    ///
    /// # Cancel safety
    /// If you drop the future, all work is dropped, and the leases are released in the background. Await
    /// [`wait_for_releases`](crate::wait_for_releases) before your application exits, also after a `stop`.
    pub async fn share<I, E>(
        &self,
        group: impl TryInto<FenceName, Error: Into<NameError>>,
        names: impl AsyncFnMut() -> Result<I, E>,
        ttl: Duration,
        work: impl AsyncFn(&Lease) -> Result<(), E>,
        stop: impl Future<Output = ()>,
    ) -> Result<(), E>
    where
        I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
        E: From<Error> + Display,
    {
        let group = group.try_into().map_err(|error| Error::Name(error.into()))?;
        share(self, group, names, ttl, work, stop).await
    }
}

/// What a member needs of [`Locks`], or of a client of the gateway.
pub(crate) trait ShareProvider: LeaseProvider + Sized {
    /// Acquires a slot of the group's semaphore.
    fn join_group(
        &self,
        group: FenceName,
        options: AcquireOptions,
    ) -> impl Future<Output = Result<Lease<Self>, Self::Error>> + Send;

    /// Acquires a fence, or returns `None` if another client has it.
    fn acquire_if_free(
        &self,
        fence: FenceName,
        options: AcquireOptions,
    ) -> impl Future<Output = Result<Option<Lease<Self>>, Self::Error>> + Send;

    fn advise(&self, request: ShareRequest) -> impl Future<Output = Result<ShareAdvice, Self::Error>> + Send;

    fn name_error(error: NameError) -> Self::Error;
}

impl ShareProvider for Locks {
    async fn join_group(&self, group: FenceName, options: AcquireOptions) -> Result<Lease, Error> {
        self.acquire_slot(&group, MAX_SLOTS, options).await
    }

    async fn acquire_if_free(
        &self,
        fence: FenceName,
        options: AcquireOptions,
    ) -> Result<Option<Lease>, Error> {
        match self.acquire_with(&fence, options).await {
            Err(Error::Held { .. } | Error::Database(DatabaseError::LockedElsewhere(_))) => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    async fn advise(&self, request: ShareRequest) -> Result<ShareAdvice, Error> {
        self.call(move |locks| async move { locks.fences.share(&request).await })
            .await
    }

    fn name_error(error: NameError) -> Error {
        Error::Name(error)
    }
}

/// See [`Locks::share`].
pub(crate) async fn share<P, I, E>(
    provider: &P,
    group: FenceName,
    names: impl AsyncFnMut() -> Result<I, E>,
    ttl: Duration,
    work: impl AsyncFn(&Lease<P>) -> Result<(), E>,
    stop: impl Future<Output = ()>,
) -> Result<(), E>
where
    P: ShareProvider,
    I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
    E: From<P::Error> + Display,
{
    let (new_owners, started) = mpsc::unbounded_channel();
    let backoffs = Backoffs::default();
    let mut member = Member {
        provider,
        backoffs: &backoffs,
        group,
        ttl,
        slot: None,
        owners: Vec::new(),
        new_owners,
    };
    // Boxed, so that the futures around them do not add to their depth, which the compiler limits.
    let membership = Box::pin(async move {
        let result = tokio::select! {
            biased;
            () = stop => Ok(()),
            failure = member.take_part(names) => failure,
        };
        member.leave().await;
        result
    });
    let runner = Runner {
        provider,
        backoffs: &backoffs,
        ttl,
        requests: Semaphore::new(MAX_REQUESTS),
    };
    let mut owners = Box::pin(runner.run_owners(started, &work));
    let result = tokio::select! {
        biased;
        result = membership => result,
        () = &mut owners => unreachable!("the member can start owners until it has left"),
    };
    let _ = timeout(ttl, owners).await;
    result
}

/// The handle of an owner.
#[derive(Clone)]
struct Owner {
    fence: FenceName,
    /// Cancelled when the fence has to move, or the owner has ended.
    stop: CancellationToken,
}

/// The pause after a failure. The fence does not count toward the quota meanwhile: it is free, so another
/// member could count it, too, and then no member would have room for a healthy fence.
struct Backoff {
    pause: Duration,
    since: Moment,
}

type Backoffs = Mutex<BTreeMap<FenceName, Backoff>>;

/// Decides which fences this process owns.
struct Member<'a, P: ShareProvider> {
    provider: &'a P,
    backoffs: &'a Backoffs,
    group: FenceName,
    ttl: Duration,
    slot: Option<Lease<P>>,
    /// The owners that count toward the quota, oldest first.
    owners: Vec<Owner>,
    new_owners: mpsc::UnboundedSender<Owner>,
}

impl<P: ShareProvider> Member<'_, P> {
    /// Polls until there is an error other than an outage.
    async fn take_part<I, E>(&mut self, mut names: impl AsyncFnMut() -> Result<I, E>) -> Result<(), E>
    where
        I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
        E: From<P::Error> + Display,
    {
        let mut listed = parse_names::<P, _, _>(names().await)?;
        loop {
            match self.balance(&listed).await {
                Err(error) if P::is_outage(&error) => {
                    tracing::warn!(group = %self.group, %error, "fences not balanced: retrying");
                }
                balanced => balanced?,
            }
            sleep(PAUSE).await;
            match parse_names::<P, _, _>(names().await) {
                Ok(current) => listed = current,
                Err(error) => tracing::warn!(group = %self.group, %error, "names not read: keeping the last"),
            }
        }
    }

    async fn balance(&mut self, listed: &BTreeSet<FenceName>) -> Result<(), P::Error> {
        let mut request = ShareRequest {
            slot: self.hold_slot().await?,
            total: listed.len(),
            held: 0,
            candidates: Vec::new(),
        };
        self.backoffs.lock().retain(|fence, _| listed.contains(fence));
        let quota = self.provider.advise(request.clone()).await?.quota;
        // The oldest owners stay. Without a quota all do: after an outage, the slot's renewal may be under
        // way.
        for owner in std::mem::take(&mut self.owners) {
            let has_room = quota.is_none_or(|quota| self.owners.len() < quota);
            if has_room && listed.contains(&owner.fence) && !owner.stop.is_cancelled() {
                self.owners.push(owner);
            } else {
                owner.stop.cancel();
            }
        }
        if quota.is_some_and(|quota| self.owners.len() < quota) {
            let owned: BTreeSet<_> = self.owners.iter().map(|owner| owner.fence.clone()).collect();
            request.held = owned.len();
            let others = listed.difference(&owned).filter(|fence| !self.is_pausing(fence));
            request.candidates = others.cloned().collect();
            for fence in self.provider.advise(request).await?.free {
                let stop = CancellationToken::new();
                let owner = Owner { fence, stop };
                let _ = self.new_owners.send(owner.clone());
                self.owners.push(owner);
            }
        }
        Ok(())
    }

    fn is_pausing(&self, fence: &FenceName) -> bool {
        let backoffs = self.backoffs.lock();
        let backoff = backoffs.get(fence);
        backoff.is_some_and(|backoff| backoff.since.elapsed() < backoff.pause)
    }

    /// Returns the name of the member's slot. Without one, it waits for a slot, and keeps its fences.
    async fn hold_slot(&mut self) -> Result<FenceName, P::Error> {
        self.slot.take_if(|slot| slot.is_lost());
        if let Some(slot) = &self.slot {
            return Ok(slot.fence().clone());
        }
        let options = AcquireOptions::new(self.ttl, UNLIMITED_WAIT);
        let slot = self.provider.join_group(self.group.clone(), options).await?;
        Ok(self.slot.insert(slot).fence().clone())
    }

    /// Releases the slot first, so that the other members have room for each fence that becomes free.
    async fn leave(self) {
        if let Some(slot) = self.slot
            && let Ok(Err(error)) = timeout(slot.remaining(), slot.release()).await
        {
            tracing::warn!(group = %self.group, %error, "slot not released");
        }
        self.owners.iter().for_each(|owner| owner.stop.cancel());
    }
}

fn parse_names<P, I, E>(names: Result<I, E>) -> Result<BTreeSet<FenceName>, E>
where
    P: ShareProvider,
    I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
    E: From<P::Error>,
{
    let parsed: Result<_, _> = names?.into_iter().map(TryInto::try_into).collect();
    parsed.map_err(|error| P::name_error(error.into()).into())
}

/// Runs the owners of a member.
struct Runner<'a, P> {
    provider: &'a P,
    backoffs: &'a Backoffs,
    ttl: Duration,
    requests: Semaphore,
}

impl<P: ShareProvider> Runner<'_, P> {
    /// Returns when the member has left, and all owners have ended.
    async fn run_owners<E: Display>(
        &self,
        mut started: mpsc::UnboundedReceiver<Owner>,
        work: &impl AsyncFn(&Lease<P>) -> Result<(), E>,
    ) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(owner) = started.recv() => running.push(self.run_owner(owner, work)),
                Some(()) = running.next() => {}
                else => return,
            }
        }
    }

    /// Holds a fence. After a failure, the member does not ask for it again until a pause is over.
    async fn run_owner<E: Display>(&self, owner: Owner, work: &impl AsyncFn(&Lease<P>) -> Result<(), E>) {
        let _ended = owner.stop.clone().drop_guard();
        let began = Moment::now();
        let result = self.hold(&owner, work).await;
        let last = self.backoffs.lock().remove(&owner.fence);
        if let Err(error) = result {
            tracing::error!(fence = %owner.fence, error, "work failed");
            let last = last.filter(|_| began.elapsed() <= self.ttl);
            let pause = last.map_or(PAUSE, |last| (last.pause * 2).min(self.ttl).max(PAUSE));
            let since = Moment::now();
            self.backoffs.lock().insert(owner.fence, Backoff { pause, since });
        }
    }

    /// Runs the work under one lease. Returns the message of a failure that calls for a pause.
    async fn hold<E: Display>(
        &self,
        owner: &Owner,
        work: &impl AsyncFn(&Lease<P>) -> Result<(), E>,
    ) -> Result<(), String> {
        let fence = &owner.fence;
        let Some(lease) = self.acquire(owner).await? else {
            return Ok(());
        };
        lease.renewed.abandons_statements.store(true, Ordering::Relaxed);
        let result = {
            let held = vec![(fence.clone(), lease.token().clone())];
            let mut calls = pin!(context::holding(held, repeat_work(&lease, work)));
            let mut loss = pin!(lease.renewed.until_lost());
            loop {
                tokio::select! {
                    biased;
                    () = &mut loss => break Err(P::lost().to_string()),
                    result = &mut calls => break result,
                    () = owner.stop.cancelled(), if !lease.is_lost() => lease.renewed.hand_over(),
                }
            }
        };
        if let Err(error) = &result {
            lease.set_outcome(Outcome::FAILED);
            if lease.renewed.has_ended() {
                tracing::warn!(%fence, error, "work interrupted: its lease is lost");
                return Ok(());
            }
        }
        let _permit = self.requests.acquire().await;
        if let Err(error) = lease.release().await {
            tracing::warn!(%fence, %error, "fence not released");
        }
        result
    }

    /// Returns `None` if the owner was stopped, another client was faster, or a server is unavailable.
    async fn acquire(&self, owner: &Owner) -> Result<Option<Lease<P>>, String> {
        let _permit = self.requests.acquire().await;
        if owner.stop.is_cancelled() {
            return Ok(None);
        }
        let options = AcquireOptions::new(self.ttl, Duration::ZERO);
        match self.provider.acquire_if_free(owner.fence.clone(), options).await {
            Err(error) if P::is_outage(&error) => {
                tracing::warn!(fence = %owner.fence, %error, "fence not acquired");
                Ok(None)
            }
            acquired => acquired.map_err(|error| error.to_string()),
        }
    }
}

/// Calls the work until it fails, or is told to stop. A panic counts as a failure. Otherwise one tenant's
/// panic would end one worker after the other, as its fence moves on.
async fn repeat_work<P: LeaseProvider, E: Display>(
    lease: &Lease<P>,
    work: &impl AsyncFn(&Lease<P>) -> Result<(), E>,
) -> Result<(), String> {
    while !lease.is_lost() {
        let call = Box::pin(async { work(lease).await.map_err(|error| error.to_string()) });
        let caught = AssertUnwindSafe(call).catch_unwind().await;
        caught.unwrap_or_else(|_| Err("the work has panicked".into()))?;
        let _ = timeout(PAUSE, lease.lost()).await;
    }
    Ok(())
}
