//! Cache of the definitions of tables or of functions.
//!
//! A definition is expensive to read, and seldom changes. So when it is [`DEFINITION_TTL`] old, one cheap
//! query confirms that it is still current. That query also confirms the other definitions that are in use.

use std::{collections::HashMap, sync::Arc, time::Duration};

use fencegate::{DatabaseError, PrimaryPool, internal::database::postgres as database};
use parking_lot::Mutex;
use sqlx::Row;
use tokio::{sync::OwnedMutexGuard, time::Instant};

use super::fingerprint::Fingerprint;

/// How long a definition is used before it is confirmed again. While one request does that, the others may
/// use the definition for as long again.
const DEFINITION_TTL: Duration = Duration::from_secs(1);

/// For how long after a request its definitions count as in use.
const RECENT_USE: Duration = Duration::from_secs(60);

/// What a definition is needed for, which decides what else is confirmed with it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    /// A request, after which the definitions of other recent requests are likely to be needed.
    Request,
    /// A summary, after which all other definitions are likely to be needed.
    Outline,
}

pub(super) enum Lookup<T> {
    Current(Arc<T>),
    /// The caller must read the definition. While it keeps the guard, others do not.
    Outdated(Option<OwnedMutexGuard<()>>),
}

pub(super) struct Cache<T> {
    entries: Mutex<HashMap<String, Arc<Entry<T>>>>,
}

struct Entry<T> {
    definition: Arc<T>,
    fingerprint: Fingerprint,
    confirmed_at: Mutex<Instant>,
    used_at: Mutex<Instant>,
    /// Held while the definition is being confirmed, or read again.
    refresh: Arc<tokio::sync::Mutex<()>>,
}

impl<T> Entry<T> {
    fn age(&self) -> Duration {
        self.confirmed_at.lock().elapsed()
    }
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
        }
    }
}

impl<T> Cache<T> {
    /// Returns the cached definition if it is current.
    pub(super) async fn get(
        &self,
        pool: &PrimaryPool,
        name: &str,
        purpose: Purpose,
    ) -> Result<Lookup<T>, DatabaseError> {
        let Some(entry) = self.entry(name) else {
            return Ok(Lookup::Outdated(None));
        };
        if purpose == Purpose::Request {
            *entry.used_at.lock() = Instant::now();
        }
        if entry.age() < DEFINITION_TTL {
            return Ok(Lookup::Current(entry.definition.clone()));
        }
        let refresh = entry.refresh.clone().try_lock_owned().ok();
        if refresh.is_none() {
            if entry.age() < 2 * DEFINITION_TTL {
                return Ok(Lookup::Current(entry.definition.clone()));
            }
            // Do not keep the lock. If the database is down, the waiters must not fail one after the other.
            drop(entry.refresh.lock().await);
            if let Some(latest) = self.entry(name).filter(|latest| latest.age() < DEFINITION_TTL) {
                return Ok(Lookup::Current(latest.definition.clone()));
            }
        }
        let (mut entries, _other_refreshes) = self.claim_others(&entry, purpose);
        entries.push(entry.clone());
        let are_current = Box::pin(confirm(pool, &entries)).await?;
        if are_current.last() == Some(&true) {
            return Ok(Lookup::Current(entry.definition.clone()));
        }
        Ok(Lookup::Outdated(refresh))
    }

    /// Queries whether the cached definition is current, however young it is.
    pub(super) async fn is_current(&self, pool: &PrimaryPool, name: &str) -> Result<bool, DatabaseError> {
        Ok(confirm(pool, self.entry(name).as_slice()).await? == [true])
    }

    /// Returns the cached definition, however old it is.
    pub(super) fn last(&self, name: &str) -> Option<Arc<T>> {
        self.entry(name).map(|entry| entry.definition.clone())
    }

    /// Stores the result of a read. An error removes the old definition.
    pub(super) fn replace<E>(&self, name: &str, read: Result<(T, Fingerprint), E>) -> Result<Arc<T>, E> {
        let mut entries = self.entries.lock();
        entries.remove(name);
        let (definition, fingerprint) = read?;
        let definition = Arc::new(definition);
        let entry = Entry {
            definition: definition.clone(),
            fingerprint,
            confirmed_at: Mutex::new(Instant::now()),
            used_at: Mutex::new(Instant::now()),
            refresh: Arc::default(),
        };
        entries.insert(name.to_owned(), Arc::new(entry));
        Ok(definition)
    }

    fn entry(&self, name: &str) -> Option<Arc<Entry<T>>> {
        self.entries.lock().get(name).cloned()
    }

    /// Returns the other old entries that will probably be needed next, and their guards.
    fn claim_others(
        &self,
        wanted: &Arc<Entry<T>>,
        purpose: Purpose,
    ) -> (Vec<Arc<Entry<T>>>, Vec<OwnedMutexGuard<()>>) {
        let entries = self.entries.lock();
        let old = entries
            .values()
            .filter(|other| !Arc::ptr_eq(other, wanted) && other.age() >= DEFINITION_TTL);
        let needed =
            old.filter(|other| purpose == Purpose::Outline || other.used_at.lock().elapsed() < RECENT_USE);
        let claimed =
            needed.filter_map(|other| Some((other.clone(), other.refresh.clone().try_lock_owned().ok()?)));
        claimed.unzip()
    }
}

/// Returns whether each definition is still current, and records that for those that are.
async fn confirm<T>(pool: &PrimaryPool, entries: &[Arc<Entry<T>>]) -> Result<Vec<bool>, DatabaseError> {
    let relations = database::column(entries, |entry| entry.fingerprint.relations.clone());
    let types = database::column(entries, |entry| entry.fingerprint.types.clone());
    let functions = database::column(entries, |entry| entry.fingerprint.functions.clone());
    let query = || {
        sqlx::query(
            "select fencegate.definition_hash(relations::oid[], types::oid[], functions::oid[])
               from unnest($1::text[], $2::text[], $3::text[]) with ordinality d (relations, types, functions, n)
              order by n",
        )
        .bind(&relations)
        .bind(&types)
        .bind(&functions)
    };
    let rows = database::rows(pool, query).await?;
    let mut are_current = Vec::new();
    for (entry, row) in entries.iter().zip(rows) {
        let is_current = row.try_get::<i64, _>(0)? == entry.fingerprint.hash;
        if is_current {
            *entry.confirmed_at.lock() = Instant::now();
        }
        are_current.push(is_current);
    }
    Ok(are_current)
}
