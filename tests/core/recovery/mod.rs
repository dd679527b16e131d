//! No operator: after a server went back to an earlier state, the next lease is right, without a command.
//!
//! Every case has the same steps, which [`RecoveryScenario`] runs:
//!
//! 1. A first client has the fence when the state is saved: a snapshot, or the last commit of a standby.
//! 2. It releases the fence. A second client acquires it and writes.
//! 3. The server goes back to the saved state.
//! 4. The next client acquires the fence, and only its token writes. The programs were not restarted.

mod lock_services;
mod postgres;

use std::{collections::HashSet, time::Duration};

use fencegate::{AcquireOptions, Error, Token, internal::database::QueueDeadline};
use fencegate_gateway::store::Version;
use testkit::{Backend, backend::name, eventually, eventually::CONDITION_TIMEOUT};

/// Whether the second client still has its lease in step 4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecondLease {
    GoesOn,
    IsOver,
}

/// The clients of the fence `f`, in their order.
struct RecoveryScenario<'a> {
    backend: &'a Backend,
    /// Longer than the test where the database grants leases: there no lease has to expire first.
    ttl: Duration,
    tokens: Vec<Token>,
    versions: HashSet<Version>,
}

impl<'a> RecoveryScenario<'a> {
    /// Step 1.
    async fn begin(backend: &'a Backend, ttl: Duration) -> Self {
        let mut scenario = Self {
            backend,
            ttl,
            tokens: Vec::new(),
            versions: HashSet::new(),
        };
        scenario.acquire().await;
        scenario
    }

    /// Step 2. The fence changes hands more often after the state was saved than it will after the recovery.
    async fn go_on(&mut self) {
        for _ in 0..8 {
            self.backend
                .locks
                .release(&name("f"), self.tokens.last().unwrap())
                .await
                .unwrap();
            self.acquire().await;
        }
    }

    /// Step 4.
    async fn end(mut self, second_lease: SecondLease) {
        // Connections break, and sessions are found to be gone.
        eventually(CONDITION_TIMEOUT, async || {
            self.backend.store.check().await.is_ok()
        })
        .await;
        let (second, older) = self.tokens.split_last().unwrap();
        for token in older {
            self.is_refused(token).await;
        }
        match second_lease {
            SecondLease::GoesOn => {
                self.backend.locks.renew(&name("f"), second).await.unwrap();
                self.backend.put("f", second, "k", "goes on").await.unwrap();
                self.backend.locks.release(&name("f"), second).await.unwrap();
            }
            SecondLease::IsOver => {
                let renew = async || self.backend.locks.renew(&name("f"), second).await;
                eventually(CONDITION_TIMEOUT, async || {
                    matches!(renew().await, Err(Error::LeaseLost))
                })
                .await;
            }
        }
        self.acquire().await;
        let (_, older) = self.tokens.split_last().unwrap();
        for token in older {
            self.is_refused(token).await;
        }
    }

    async fn is_refused(&self, token: &Token) {
        // The token is stale or not renewed, depending on whether the restored row still has it.
        self.backend.refusal("f", token, "k").await;
        assert!(
            self.backend
                .locks
                .fences()
                .renew(&name("f"), token, QueueDeadline::NONE)
                .await
                .is_err(),
            "token {token} was renewed"
        );
    }

    /// Acquires the fence and writes.
    async fn acquire(&mut self) {
        let options = AcquireOptions {
            ttl: self.ttl,
            wait: CONDITION_TIMEOUT,
            ..AcquireOptions::default()
        };
        let mut acquired = Err(String::new());
        eventually(CONDITION_TIMEOUT * 2, async || {
            acquired = self
                .backend
                .locks
                .acquire_grant(&name("f"), options.clone())
                .await
                .map_err(|error| error.to_string());
            acquired.is_ok()
        })
        .await;
        let token = acquired.unwrap().token;
        assert!(!self.tokens.contains(&token), "token {token} was granted twice");
        for _ in 0..3 {
            let written = self
                .backend
                .put("f", &token, "k", &token.to_string())
                .await
                .unwrap();
            assert!(
                self.versions.insert(written.version.unwrap()),
                "two states of a record have the same version"
            );
        }
        self.tokens.push(token);
    }
}
