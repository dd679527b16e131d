//! Time and background work: the clock, retries, batches, and the thread that renews leases.

pub(crate) mod background_release;
#[cfg(any(feature = "etcd", feature = "postgres-base"))]
pub(crate) mod batches;
pub(crate) mod clock;
mod own_thread;
pub(crate) mod retry;

pub(crate) use self::own_thread::own;
