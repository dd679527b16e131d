//! Sharing fences among workers. A slot of a semaphore makes this process a member of the group. Each second,
//! the member asks the database for its quota, and starts or stops an *owner* for each fence that has to
//! move. An owner holds one fence, and runs its work.
//!
//! All of this is advice. Only the leases decide who may write.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fmt::Display,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{Arc, atomic::Ordering},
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

/// A dead member counts for half of its slot's TTL, so a long TTL must not apply to the slot.
const MAX_SLOT_TTL: Duration = Duration::from_secs(30);

/// After all its work has failed, a member sits out for this many of its slot's TTLs.
const SIT_OUT_TTLS: u32 = 10;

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
    /// keeps the last list. An invalid name is logged and skipped.
    ///
    /// | if | then |
    /// | --- | --- |
    /// | the work returns `Ok` | it is called again after a second |
    /// | the work fails or panics | that is logged, and it restarts under a new lease after a growing pause |
    /// | the fence has to move | [`Lease::lost`] returns. The work has a TTL to write and return `Ok` |
    /// | the lease expires or is lost | the work is dropped |
    /// | all work fails, or `names` fails for a TTL | the other workers take each fence that becomes free |
    /// | `stop` completes | the worker leaves the group, and waits at most one TTL for its fences to move |
    ///
    /// All work runs in the caller's task, so work that blocks delays the other fences. For `tokio::spawn`,
    /// write the closures as for [`Locks::lead`].
    ///
    /// # Errors
    /// - The error of the first call of `names`, or [`Error::Name`] if the group's name is invalid.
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
        slot_ttl: ttl.min(MAX_SLOT_TTL),
        slot: None,
        sits_out_until: None,
        sits_out: false,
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
    /// If the last attempt has failed: when this one has lasted for a TTL.
    retry_ends_at: Option<Moment>,
}

impl Owner {
    fn is_serving(&self) -> bool {
        !self.stop.is_cancelled() && self.retry_ends_at.is_none_or(Moment::has_passed)
    }
}

/// The result of one call of the function `names`.
struct Names {
    fences: BTreeSet<FenceName>,
    /// What is wrong with the names that were skipped.
    errors: BTreeSet<String>,
    read_at: Moment,
}

impl Names {
    /// Logs each error that is not among the `known` ones.
    fn parse<I>(names: I, group: &FenceName, known: &BTreeSet<String>) -> Self
    where
        I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
    {
        let mut fences = BTreeSet::new();
        let mut errors = BTreeSet::new();
        for name in names {
            match name.try_into() {
                Ok(fence) => fences.insert(fence),
                Err(error) => errors.insert(Into::<NameError>::into(error).to_string()),
            };
        }
        for error in errors.difference(known) {
            tracing::error!(%group, error, "invalid name skipped");
        }
        Self {
            fences,
            errors,
            read_at: Moment::now(),
        }
    }
}

/// The pause after a failure. The fence does not count toward the quota meanwhile: it is free, so another
/// member could count it, too, and then no member would have room for a healthy fence.
struct Backoff {
    pause: Duration,
    since: Moment,
}

impl Backoff {
    fn is_over(&self) -> bool {
        self.since.elapsed() >= self.pause
    }
}

type Backoffs = Mutex<BTreeMap<FenceName, Backoff>>;

/// Decides which fences this process owns.
struct Member<'a, P: ShareProvider> {
    provider: &'a P,
    backoffs: &'a Backoffs,
    group: FenceName,
    ttl: Duration,
    slot_ttl: Duration,
    slot: Option<Lease<P>>,
    /// The end of the last time that it sat out for its failures.
    sits_out_until: Option<Moment>,
    sits_out: bool,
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
        let group = self.group.clone();
        let first = Names::parse(names().await?, &group, &BTreeSet::new());
        let latest = Mutex::new(Arc::new(first));
        // The names are read beside the polls, so that the member notices if the function hangs.
        tokio::select! {
            never = follow_names(names, &group, &latest) => match never {},
            error = Box::pin(self.poll(&latest)) => Err(error.into()),
        }
    }

    async fn poll(&mut self, latest: &Mutex<Arc<Names>>) -> P::Error {
        loop {
            match self.balance(latest).await {
                Ok(()) => {}
                Err(error) if P::is_outage(&error) => {
                    tracing::warn!(group = %self.group, %error, "fences not balanced: retrying");
                }
                Err(error) => return error,
            }
            sleep(PAUSE).await;
        }
    }

    async fn balance(&mut self, latest: &Mutex<Arc<Names>>) -> Result<(), P::Error> {
        let slot = self.hold_slot().await?;
        let names = latest.lock().clone();
        let listed = &names.fences;
        self.decide_whether_to_sit_out(&names);
        let mut request = ShareRequest {
            slot,
            total: listed.len(),
            held: 0,
            candidates: Vec::new(),
            sits_out: self.sits_out,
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
                let has_failed = self.backoffs.lock().contains_key(&fence);
                let owner = Owner {
                    fence,
                    stop: CancellationToken::new(),
                    retry_ends_at: has_failed.then(|| Moment::now() + self.ttl),
                };
                let _ = self.new_owners.send(owner.clone());
                self.owners.push(owner);
            }
        }
        Ok(())
    }

    fn is_pausing(&self, fence: &FenceName) -> bool {
        let backoffs = self.backoffs.lock();
        let backoff = backoffs.get(fence);
        backoff.is_some_and(|backoff| !backoff.is_over())
    }

    /// A member that sits out keeps its fences, and takes free ones. The others leave no room for it.
    fn decide_whether_to_sit_out(&mut self, names: &Names) {
        // After it has sat out, the others need time to give it fences again.
        let has_had_its_chance = self
            .sits_out_until
            .is_none_or(|end| (end + self.slot_ttl).has_passed());
        if has_had_its_chance && self.has_only_failing_work() {
            self.sits_out_until = Some(Moment::now() + self.slot_ttl * SIT_OUT_TTLS);
        }
        let has_old_names = names.read_at.elapsed() > PAUSE + self.slot_ttl;
        let sits_out = has_old_names || self.sits_out_until.is_some_and(|end| !end.has_passed());
        if sits_out && !self.sits_out {
            let cause = if has_old_names {
                "its names are out of date"
            } else {
                "all its work fails"
            };
            tracing::warn!(group = %self.group, "member leaves its part to others: {cause}");
        }
        self.sits_out = sits_out;
    }

    /// Returns whether the pause of one fence has grown to a TTL, and no other fence is served.
    fn has_only_failing_work(&self) -> bool {
        let is_long = |backoff: &Backoff| backoff.pause >= self.slot_ttl && !backoff.is_over();
        !self.owners.iter().any(Owner::is_serving) && self.backoffs.lock().values().any(is_long)
    }

    /// Returns the name of the member's slot. Without one, it waits for a slot, and keeps its fences.
    async fn hold_slot(&mut self) -> Result<FenceName, P::Error> {
        self.slot.take_if(|slot| slot.is_lost());
        if let Some(slot) = &self.slot {
            return Ok(slot.fence().clone());
        }
        let options = AcquireOptions::new(self.slot_ttl, UNLIMITED_WAIT);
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

/// Calls `names` every second, and stores its result in `latest`.
async fn follow_names<I, E: Display>(
    mut names: impl AsyncFnMut() -> Result<I, E>,
    group: &FenceName,
    latest: &Mutex<Arc<Names>>,
) -> Infallible
where
    I: IntoIterator<Item: TryInto<FenceName, Error: Into<NameError>>>,
{
    loop {
        sleep(PAUSE).await;
        match names().await {
            Ok(current) => {
                let mut latest = latest.lock();
                *latest = Arc::new(Names::parse(current, group, &latest.errors));
            }
            Err(error) => tracing::warn!(%group, %error, "names not read: keeping the last"),
        }
    }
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
