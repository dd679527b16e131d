//! The finding that Postgres allows fewer connections than a gateway may open. `serve` and `doctor` report
//! it.

use std::fmt;

use fencegate::{
    PrimaryPool,
    internal::{connect::POOL_SIZES, database::postgres::connection_limit},
};

/// Beside its pool, a gateway opens one connection that listens for releases, and one for checks.
const EXTRA_CONNECTIONS: u32 = 2;

pub struct SmallLimit {
    allowed: u32,
    needed: u32,
}

impl SmallLimit {
    pub const EFFECT: &str = "a burst of requests can leave no connection for renewals";

    /// Returns `None` if the limit is high enough for a pool of this size, or cannot be read.
    pub async fn find(pool: &PrimaryPool, store_connections: u32) -> Option<Self> {
        let allowed = connection_limit(pool).await.ok()??;
        let needed = store_connections + EXTRA_CONNECTIONS;
        (allowed < needed).then_some(Self { allowed, needed })
    }

    pub fn remedy(&self) -> String {
        let size = self.allowed.saturating_sub(EXTRA_CONNECTIONS);
        let smallest = *POOL_SIZES.start();
        if size < smallest {
            let needed = smallest + EXTRA_CONNECTIONS;
            return format!("allow at least {needed} connections, and set --store-connections {smallest}");
        }
        format!("set --store-connections {size}, if no other program shares these connections")
    }
}

impl fmt::Display for SmallLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { allowed, needed } = self;
        write!(
            f,
            "a gateway may open {needed} connections, but Postgres allows this role only {allowed}"
        )
    }
}
