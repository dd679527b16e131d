//! Leases go on working on a schema that has no noted times, batched renewals and history yet.

use std::time::Duration;

use fencegate::{AcquireOptions, Outcome};

use crate::{
    lock_to_token::{TestLocks, nothing},
    support::{Backend, backend::name},
};

/// Leaves these functions as the last release had them.
const DOWNGRADE: &str = "
    drop function fencegate.renew_many, fencegate.replace_tokens, fencegate.acquire_slot, fencegate.lease_ttl,
                  fencegate.repeat_grant;
    alter function fencegate.take rename to new_take;
    alter function fencegate.release rename to new_release;
    create function fencegate.take(text, bigint, bigint, text, uuid, text, text, uuid, interval) returns text
        return fencegate.new_take($1, $2, $3, $4, $5, $6, $7, $8, $9);
    create function fencegate.release(fence text, token text, unused boolean) returns boolean
        return fencegate.new_release(fence, token, unused => unused)";

#[tokio::test]
async fn released_calls_work_and_new_ones_name_the_migration() {
    let backend = Backend::postgres().await;
    backend.session().await.must(DOWNGRADE).await;
    let locks = TestLocks::new(Some(5), nothing()).with(&backend);
    let lease = locks.acquire("f", Duration::from_secs(30)).await.unwrap();
    let token = lease.token().clone();
    lease.renew().await.unwrap();
    backend.put("f", &token, "k", "x").await.unwrap();
    lease.finish(Outcome::Succeeded).await.unwrap();
    assert!(
        !backend
            .locks
            .fences()
            .fence(&name("f"))
            .await
            .unwrap()
            .unwrap()
            .is_held
    );

    let error = backend
        .locks
        .acquire_slot("g", 2, AcquireOptions::default())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("fencegate migrate"), "{error}");
}
