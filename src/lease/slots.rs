//! At most N holders. Each slot is an ordinary fence, so the rule for writes stays the same.
//!
//! Postgres keeps one queue for all slots of a name. With other lock services the first waiter of a process
//! polls the database for free slots, and tries those in turn.

use std::{collections::HashSet, time::Duration};

use super::{AcquireOptions, Lease, LeaseGrant, LeaseKind, Locks, kind::AcquireParams};
use crate::{
    database::DatabaseError,
    error::Error,
    lock::{Attempt, Poll},
    runtime::clock::Moment,
    types::name::{FenceName, NameError},
};

/// The maximum number of slots of a semaphore.
pub const MAX_SLOTS: u32 = 1000;

impl FenceName {
    /// Returns the fences that [`Locks::acquire_slot`] chooses from. For the name `export`, they are
    /// `export.slot-1` to `export.slot-N`, where N is `limit`.
    ///
    /// # Errors
    /// Returns [`Error::Option`] if `limit` is not between 1 and 1,000, and [`Error::Name`] if a slot's name
    /// would be too long.
    pub fn slots(&self, limit: u32) -> Result<Vec<Self>, Error> {
        if !(1..=MAX_SLOTS).contains(&limit) {
            return Err(Error::Option(format!(
                "limit must be from 1 to {MAX_SLOTS}, not {limit}"
            )));
        }
        let slots = (1..=limit).map(|slot| Ok(format!("{}{slot}", self.slot_prefix()).parse()?));
        slots.collect()
    }

    /// Returns whether this is the name of a semaphore's slot.
    #[doc(hidden)]
    pub fn is_slot(&self) -> bool {
        self.as_str().rsplit_once(".slot-").is_some_and(|(name, number)| {
            let is_in_range = number.parse().is_ok_and(|number: u32| number <= MAX_SLOTS);
            !name.is_empty() && is_in_range && !number.starts_with(['0', '+'])
        })
    }
}

impl Locks {
    /// Acquires a slot of a semaphore, so that at most `limit` clients work at once. The caller gets
    /// whichever slot is free first, and waits only if [`AcquireOptions::wait`] is set.
    ///
    /// The slot is an ordinary fence, which [`Lease::fence`] names: `export.slot-2`. A holder that has lost
    /// its slot is refused, and the others go on. Callers that disagree on the limit each use the slots up to
    /// their own, so the highest limit counts. The fence `export` itself is another lock.
    ///
    /// # Errors
    /// Returns [`Error::Held`] if all slots are still held when the wait ends. Also returns the errors of
    /// [`FenceName::slots`] and [`Locks::acquire_with`], except for [`Error::HeldByCaller`].
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as for [`Locks::acquire_with`].
    pub async fn acquire_slot<N>(&self, name: N, limit: u32, options: AcquireOptions) -> Result<Lease, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let name = name.try_into().map_err(Into::into)?;
        self.start_lease(name, options, LeaseKind::Slot(limit)).await
    }

    /// Acquires the first free slot. The grant names its fence.
    pub(super) async fn acquire_free_slot(
        &self,
        name: &FenceName,
        limit: u32,
        options: AcquireOptions,
        attempt: &Attempt,
    ) -> Result<LeaseGrant, Error> {
        options.check()?;
        let (slots, give_up) = (name.slots(limit)?, Moment::now() + options.wait);
        let acquired = if self.service.is_none() && self.fences.has_queue() {
            let params = AcquireParams {
                options,
                kind: LeaseKind::Slot(limit),
            };
            let place = self.queues.place(name);
            Box::pin(self.acquire_from_database(name, &params, give_up, place, attempt)).await
        } else {
            Box::pin(self.poll_slots(name, &slots, &options, give_up, attempt)).await
        };
        match acquired {
            // The fence of that name is another lock, so its holder is not in the way.
            Err(Error::Held { .. }) => Err(Error::Held {
                fence: name.clone(),
                holder: None,
            }),
            acquired => acquired,
        }
    }

    async fn poll_slots(
        &self,
        name: &FenceName,
        slots: &[FenceName],
        options: &AcquireOptions,
        give_up: Moment,
        attempt: &Attempt,
    ) -> Result<LeaseGrant, Error> {
        if let Some(nonce) = &options.nonce {
            attempt.acquire_permit().await?;
            // The response to an earlier request may have been lost.
            if let Some(slot) = self
                .fences
                .repeat_slot_grant(name, nonce, attempt.queue_deadline)
                .await?
                && let Some(grant) = self.try_slot(&slot, options, attempt).await?
            {
                return Ok(grant);
            }
            if !give_up.has_passed() {
                attempt.release_permit();
            }
        }
        // One local queue for each limit. A caller that does not get to its front still tries once: another
        // slot may be free.
        let _place = match slots.last() {
            Some(last) => self.queues.first_place(&last.queue_of_slots(), give_up).await,
            None => None,
        };
        let try_acquire = || self.try_free_slots(name, slots, options, attempt);
        let acquired = Poll::default()
            .until_acquired(give_up.remaining(), attempt, try_acquire)
            .await?;
        acquired.ok_or_else(|| Error::Held {
            fence: name.clone(),
            holder: None,
        })
    }

    async fn try_free_slots(
        &self,
        name: &FenceName,
        slots: &[FenceName],
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Option<LeaseGrant>, Error> {
        attempt.acquire_permit().await?;
        let held = self.held_slots(name).await?;
        for slot in slots.iter().filter(|slot| !held.contains(slot)) {
            if let Some(grant) = self.try_slot(slot, options, attempt).await? {
                return Ok(Some(grant));
            }
        }
        Ok(None)
    }

    async fn try_slot(
        &self,
        slot: &FenceName,
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Option<LeaseGrant>, Error> {
        let options = AcquireOptions {
            wait: Duration::ZERO,
            nonce: options.nonce.as_ref().map(|nonce| nonce.for_fence(slot)),
            ..options.clone()
        };
        let params = AcquireParams {
            options,
            kind: LeaseKind::Plain,
        };
        match self.acquire_fence(slot, &params, attempt).await {
            Err(
                Error::Held { .. }
                | Error::Database(DatabaseError::Conflict(_) | DatabaseError::LockedElsewhere(_)),
            ) => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    /// Returns the slots that have an unexpired lease. Leaves out tokens without an expiry time, as for a
    /// lock that the application renews itself, because only its lock service knows whether it is held.
    async fn held_slots(&self, name: &FenceName) -> Result<HashSet<FenceName>, Error> {
        let in_use = self
            .fences
            .fences_in_use(&name.slot_prefix(), "", MAX_SLOTS)
            .await?;
        let held = in_use
            .into_iter()
            .filter(|slot| slot.is_held && slot.expires_in.is_some());
        Ok(held.map(|slot| slot.name).collect())
    }
}
