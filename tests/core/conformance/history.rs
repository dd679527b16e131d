//! The history of a fence.

use std::time::Duration;

use fencegate::{AcquireOptions, Ending, Outcome, internal::fence::NameFilter};
use testkit::{backend::name, eventually, eventually::CONDITION_TIMEOUT};
use time::OffsetDateTime;

use super::{TwoClients, acquire};

pub async fn history_tells_how_leases_ended(f: &TwoClients) {
    let (fence, admin) = (name("f"), f.one.fences());
    let long = |label: &str| AcquireOptions {
        label: label.into(),
        ttl: Duration::from_secs(20),
        ..f.waiting()
    };
    let unused = acquire(&f.one, "f", long("unused")).await;
    f.one.release_as(&fence, &unused.token, true).await.unwrap();
    let failed = f.one.acquire_with("f", long("failed")).await.unwrap();
    failed.finish(Outcome::of_exit_code(3)).await.unwrap();
    assert_eq!(admin.last_success(&fence).await.unwrap(), None);
    let good = f.one.acquire_with("f", long("good")).await.unwrap();
    good.finish(Outcome::Succeeded).await.unwrap();
    acquire(
        &f.one,
        "f",
        AcquireOptions {
            label: "dead".into(),
            ttl: f.ttl,
            ..f.waiting()
        },
    )
    .await;
    acquire(&f.other, "f", long("forced")).await;
    f.one.force_release(&fence, None).await.unwrap();
    acquire(&f.other, "f", long("present")).await;

    let history = f.other.history(&fence, 10).await.unwrap();
    let entries: Vec<_> = history
        .iter()
        .map(|lease| (&*lease.label, lease.ending, lease.exit_code, lease.is_job))
        .collect();
    let expected = [
        ("present", Ending::Held, None, false),
        ("forced", Ending::Forced, None, false),
        ("dead", Ending::Expired, None, false),
        ("good", Ending::Released, Some(0), true),
        ("failed", Ending::Failed, Some(3), true),
    ];
    assert_eq!(entries, expected);
    for lease in &history {
        assert_eq!(lease.service, f.one.service_name());
        assert_eq!(lease.taken_over_at.is_some(), lease.ending == Ending::Expired);
        assert_eq!(
            lease.ended_at.is_some_and(|end| end >= lease.granted_at),
            lease.ending != Ending::Held
        );
    }
    let page = admin.history(&fence, Some(history[1].number), 2).await.unwrap();
    assert_eq!(page, history[2..4]);
    assert!(admin.last_success(&fence).await.unwrap().unwrap() < Duration::from_secs(60));
    let troubled = admin.troubled(&NameFilter::prefix(""), 10).await.unwrap();
    assert_eq!(
        troubled
            .iter()
            .map(|found| (&found.fence, &*found.trouble))
            .collect::<Vec<_>>(),
        [(&fence, "forced")]
    );
    assert_eq!(admin.troubled(&NameFilter::prefix("g"), 10).await.unwrap(), []);
}

pub async fn later_release_does_not_hide_an_expiry(f: &TwoClients) {
    let last = async |fence: &str| f.other.history(fence, 1).await.unwrap().remove(0);
    let late = acquire(&f.one, "late", f.expiring()).await;
    let forced = acquire(&f.one, "forced", f.expiring()).await;
    eventually(CONDITION_TIMEOUT, async || {
        last("late").await.ending == Ending::Expired && last("forced").await.ending == Ending::Expired
    })
    .await;
    // The history has whole milliseconds.
    let released_at = OffsetDateTime::now_utc() + Duration::from_millis(2);
    tokio::time::sleep(Duration::from_millis(10)).await;

    f.one.force_release(&forced.fence, Some("why")).await.unwrap();
    let forced = last("forced").await;
    assert_eq!(forced.ending, Ending::Expired);
    assert_eq!(forced.force_reason.as_deref(), Some("why"));
    assert!(forced.ended_at.unwrap() < released_at);

    f.one.release(&late.fence, &late.token).await.unwrap();
    let late = f.other.history("late", 1).await.unwrap().pop();
    let expiry = late.filter(|late| late.ending == Ending::Expired);
    // The database's own lease lasts until its release.
    assert_eq!(
        expiry.map(|late| late.ended_at.unwrap() < released_at),
        f.one.service().map(|_| true)
    );
}
