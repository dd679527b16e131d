//! The fenced pools of a lease. They are closed when it ends, and its release waits for that.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Weak},
};

use futures::future::{join_all, select_all};
use sqlx::PgPool;

use super::{Lease, LeaseGroup, LeaseProvider, RenewedLease};
use crate::{
    error::Error,
    fence::claim::{Claims, LeaseState},
    fenced_pool::FencedPool,
};

impl<P: LeaseProvider> Lease<P> {
    /// Returns a pool that works only while this lease lasts. It is an ordinary [`PgPool`], so code that
    /// takes one needs no change. Prefer [`Lease::guard`], unless you need that type, or want to save round
    /// trips under a long lease.
    ///
    /// ```no_run
    /// # async fn bill(_: &sqlx::PgPool) -> sqlx::Result<()> { Ok(()) }
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let db = lease.pool(&pool).await?;
    /// bill(&db).await?; // cannot write after a loss
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The new pool opens connections of its own, with the settings and hooks of `pool`. So each lease can
    /// open another `max_connections`. Further calls with the same `pool` return the same fenced pool.
    ///
    /// When the lease ends, the pool is closed, and its calls fail with [`sqlx::Error::PoolClosed`]. The next
    /// holder terminates the connections that are still in use. A release waits for them, as for an open
    /// transaction. [`Lease::is_loss`] tells whether an error of the pool comes from a loss.
    /// That can be an I/O error, the SQLSTATE `57P01`, or `unrecognized configuration parameter
    /// "fencegate_lease_is_over"`. A takeover from a paused holder takes half a second longer.
    ///
    /// # Errors
    /// - [`Error::LeaseLost`] or [`Error::Refused`] if the lease has ended. [`Error::needs_new_lease`]
    ///   recognizes both.
    /// - [`Error::Option`] behind a connection pooler such as PgBouncer, or on a standby. Use
    ///   [`Lease::guard`] there.
    /// - [`Error::Database`] if the database fails.
    /// - [`Error::LockServiceUnavailable`] if the lease has to be renewed first, and the lock service or the
    ///   gateway fails.
    ///
    /// # Cancel safety
    /// If you drop the future, its connection is closed, and no pool is created. The lease stays held.
    pub async fn pool(&self, pool: &PgPool) -> Result<PgPool, Error> {
        fenced_pool(std::slice::from_ref(self), pool).await
    }

    /// Asks the database about a takeover, if the lease has a fenced pool. The errors of that pool's
    /// statements go straight to the application, so the lease may not know of it.
    pub(super) async fn diagnose_pools(&self) {
        for pool in self.renewed.fenced_pools() {
            pool.diagnose().await;
        }
    }

    /// Runs a leader's work. If that fails while a fenced pool has an outage, the lease notes the outage.
    pub(super) async fn watch_pools<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let mut work = pin!(work);
        let steps = poll_fn(|context| {
            self.renewed
                .fenced_pools()
                .iter()
                .for_each(|pool| pool.note_progress());
            work.as_mut().poll(context)
        });
        let result = steps.await;
        if result.is_err() {
            let entered_at = *self.renewed.work_entered_at.lock();
            let pools = self.renewed.fenced_pools().into_iter();
            let outages = join_all(pools.map(|pool| pool.find_outage(entered_at)));
            if outages.await.contains(&true) {
                self.claims().note_outage();
            }
        }
        result
    }
}

impl<P> RenewedLease<P> {
    pub(super) fn fenced_pools(&self) -> Vec<Arc<FencedPool>> {
        self.pools.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl LeaseGroup {
    /// Returns a pool that works only while all of these leases last: see [`Lease::pool`].
    ///
    /// # Errors
    /// Returns the errors of [`Lease::pool`], for any of the leases.
    ///
    /// # Cancel safety
    /// If you drop the future, its connection is closed, and no pool is created. The leases stay held.
    pub async fn pool(&self, pool: &PgPool) -> Result<PgPool, Error> {
        fenced_pool(&self.leases, pool).await
    }
}

async fn fenced_pool<P: LeaseProvider>(leases: &[Lease<P>], source: &PgPool) -> Result<PgPool, Error> {
    let claims: Claims = leases.iter().map(Lease::claim).collect();
    if claims.have_ended() {
        return Err(Error::LeaseLost);
    }
    let pools = leases[0].renewed.fenced_pools();
    if let Some(known) = pools.iter().find(|pool| pool.serves(source, &claims)) {
        return Ok(known.pool.clone());
    }
    let fenced = FencedPool::open(source, claims.clone()).await?;
    for lease in leases {
        lease.renewed.pools.lock().push(Arc::downgrade(&fenced));
    }
    let ends = leases.iter().map(|lease| lease.renewed.lost.clone());
    let first_end = select_all(ends.map(|end| Box::pin(end.cancelled_owned())));
    let (pool, mut delays) = (fenced.pool.clone(), claims.delay_releases());
    // This task owns the fenced pool, which refers to the leases. So they hold only weak references to it.
    leases[0].renewed.runtime.spawn(async move {
        first_end.await;
        if claims.any_is(LeaseState::Lost) {
            delays.clear();
        }
        fenced.close().await;
        drop((fenced, delays));
    });
    Ok(pool)
}
