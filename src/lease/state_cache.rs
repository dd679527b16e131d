//! Cache of fence states, which saves a query for each acquisition.
//!
//! An acquisition sends the state that the fence had before the lock was acquired. A cached state serves as
//! well as a fresh one: if the fence has since changed in a way that matters, the database rejects the
//! request, and the acquisition tries again with the current state. After a server restart, it starts over.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use crate::{
    database::QueueDeadline,
    error::Error,
    fence::{FenceState, Fences},
    types::name::FenceName,
};

/// The cache is emptied when it reaches this number of fences.
const MAX_CACHED_STATES: usize = 10_000;

/// The last known states of fences. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct StateCache(Arc<Mutex<HashMap<FenceName, FenceState>>>);

impl StateCache {
    /// Returns the last known state, or reads it.
    pub(super) async fn get(
        &self,
        fences: &dyn Fences,
        fence: &FenceName,
        deadline: QueueDeadline,
    ) -> Result<FenceState, Error> {
        let cached = self.0.lock().get(fence).cloned();
        match cached {
            Some(state) => Ok(state),
            None => self.read(fences, fence, deadline).await,
        }
    }

    /// Reads the current state from the database, and caches it.
    pub(super) async fn read(
        &self,
        fences: &dyn Fences,
        fence: &FenceName,
        deadline: QueueDeadline,
    ) -> Result<FenceState, Error> {
        let state = fences.state(fence, deadline).await?;
        let mut states = self.0.lock();
        // After a restart of the database server, all cached states are out of date.
        let is_outdated = |cached: &FenceState| cached.server_run != state.server_run;
        if states.len() >= MAX_CACHED_STATES || states.values().next().is_some_and(is_outdated) {
            states.clear();
        }
        states.insert(fence.clone(), state.clone());
        Ok(state)
    }

    /// Stores the latest token number that the database has reported, if the fence is cached.
    pub(super) fn set_number(&self, fence: &FenceName, number: i64) {
        if let Some(state) = self.0.lock().get_mut(fence) {
            state.number = number;
        }
    }
}
