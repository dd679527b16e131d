//! Conformance tests: every lock service has to pass the same cases, through [`Locks`] and on real servers.

mod cases;
mod history;
mod load;
mod retries;
mod slots;
mod two_services;

use std::{any::Any, time::Duration};

use fencegate::{AcquireOptions, Error, Locks, connect, internal::lease::LeaseGrant};
use testkit::{Backend, backend::name, eventually::CONDITION_TIMEOUT, postgres::with_long_connect_timeout};

use self::{cases::*, history::*, retries::*, slots::*, two_services::*};

/// With this TTL, no lease ends by itself, and a lock that is left behind fails the test.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Two clients of one lock service, which share nothing, like two processes.
pub struct TwoClients {
    pub backend: Backend,
    pub one: Locks,
    pub other: Locks,
    /// A short TTL that the service grants as it is.
    pub ttl: Duration,
    _servers: Box<dyn Any + Send>,
}

impl TwoClients {
    async fn start(backend: Backend, locks: Option<&str>, ttl: Duration, servers: impl Any + Send) -> Self {
        let other = connect(&with_long_connect_timeout(&backend.url), locks)
            .await
            .unwrap();
        Self {
            one: backend.locks.clone(),
            other,
            backend,
            ttl,
            _servers: Box::new(servers),
        }
    }

    /// Options of an acquisition that tries once.
    pub fn once(&self) -> AcquireOptions {
        AcquireOptions {
            ttl: LONG_TTL,
            label: "worker-7".into(),
            ..AcquireOptions::default()
        }
    }

    /// Options of an acquisition that waits.
    pub fn waiting(&self) -> AcquireOptions {
        AcquireOptions {
            wait: CONDITION_TIMEOUT,
            ..self.once()
        }
    }

    /// Options of an acquisition that tries once, for a lease that is left to expire.
    pub fn expiring(&self) -> AcquireOptions {
        AcquireOptions {
            ttl: self.ttl,
            ..self.once()
        }
    }
}

/// Acquires a fence, without renewing it.
async fn acquire(locks: &Locks, fence: &str, options: AcquireOptions) -> LeaseGrant {
    locks
        .acquire_grant(&name(fence), options)
        .await
        .unwrap_or_else(|error| panic!("{fence}: {error}"))
}

/// Checks that another client holds the fence.
async fn assert_held(locks: &Locks, fence: &str, options: AcquireOptions) {
    match locks.acquire_grant(&name(fence), options).await {
        Err(Error::Held { .. }) => {}
        other => panic!("{fence} should be held, and not {other:?}"),
    }
}

macro_rules! conformance {
    ($($(#[$attribute:meta])* $service:ident)* : $cases:tt) => {
        $(conformance! { @service $(#[$attribute])* $service $cases })*
    };
    (@service $(#[$attribute:meta])* $service:ident { $($case:ident)* }) => {
        $(#[$attribute])*
        mod $service {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $case() {
                    super::$case(&super::start::$service().await).await;
                }
            )*
        }
    };
}

// These modules use the macro.
mod latency;
mod lock_services;

conformance! {
    sqlite
    postgres
    etcd
    zookeeper
    redis
    redlock
    : {
        token_numbers_rise_after_release_and_expiry
        one_client_holds_a_fence
        waiter_gets_the_fence_when_it_is_released
        waiter_gets_the_fence_when_the_lease_expires_and_not_before
        wait_that_runs_out_leaves_no_waiter
        renewed_lease_lasts
        expired_lease_is_not_renewed
        expired_lease_that_nobody_took_goes_on
        release_affects_its_own_lease_only
        another_process_renews_and_releases
        repeated_request_gets_the_same_lease
        repeated_request_overtakes_the_waiters_of_its_process
        paused_request_spares_the_lease_of_its_retry
        dropped_waiters_leave_nothing
        status_names_the_holder
        force_release_ends_the_lease_and_frees_the_fence
        fences_with_any_name_are_independent
        reserved_fence_is_acquired_once
        group_acquires_all_fences_or_none
        hundred_waiters_take_turns_in_one_process
        hundred_waiters_take_turns_in_two_processes
        busy_process_does_not_starve_another
        lease_of_the_database_keeps_the_service_waiting
        lease_of_the_service_keeps_the_database_waiting
        slots_admit_their_number_of_holders
        history_tells_how_leases_ended
        later_release_does_not_hide_an_expiry
    }
}

mod start {

    use super::*;

    const SHORT_TTL: Duration = Duration::from_millis(600);

    pub async fn sqlite() -> TwoClients {
        TwoClients::start(Backend::sqlite().await, None, SHORT_TTL, ()).await
    }

    pub async fn postgres() -> TwoClients {
        TwoClients::start(Backend::postgres().await, None, SHORT_TTL, ()).await
    }

    pub async fn etcd() -> TwoClients {
        let server = testkit::Etcd::start().await;
        with_service(
            &testkit::backend::etcd_url(&server),
            Duration::from_secs(2),
            server,
        )
        .await
    }

    pub async fn zookeeper() -> TwoClients {
        let server = testkit::ZooKeeper::start().await;
        with_service(
            &format!("zookeeper://{}", server.endpoint()),
            Duration::from_secs(1),
            server,
        )
        .await
    }

    pub async fn redis() -> TwoClients {
        let server = testkit::Redis::start().await;
        with_service(&server.url(), SHORT_TTL, server).await
    }

    pub async fn redlock() -> TwoClients {
        let (a, b, c) = tokio::join!(
            testkit::Redis::start(),
            testkit::Redis::start(),
            testkit::Redis::start()
        );
        // As servers that have run for long. New ones begin to count a TTL after their first request, each at
        // its own moment, and in between there is no majority.
        for server in [&a, &b, &c] {
            let client = ::redis::Client::open(server.url()).unwrap();
            let mut set = ::redis::cmd("set");
            set.arg("fencegate/locks//first-use").arg(0);
            set.exec(&mut client.get_connection().unwrap()).unwrap();
        }
        let url = format!("redlock://{},{},{}", a.endpoint(), b.endpoint(), c.endpoint());
        with_service(&url, SHORT_TTL, [a, b, c]).await
    }

    async fn with_service(url: &str, ttl: Duration, servers: impl Any + Send) -> TwoClients {
        TwoClients::start(Backend::with_locks(url).await, Some(url), ttl, servers).await
    }
}
