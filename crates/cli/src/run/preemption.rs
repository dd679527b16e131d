//! `fencegate run --preempt`: forced releases while the run waits in the fence's queue.
//!
//! One forced release is not enough, because it gives the fence to the first waiter. That may be another one.

use std::time::Duration;

use fencegate::FenceName;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{backend::Backend, exit_status::ExitStatus, output::note};

/// The pause before each look at the fence. In the first one, the run joins the queue.
const PAUSE: Duration = Duration::from_millis(250);

/// How long a forced release may still take when the acquisition has ended.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Releases the fence by force whenever another client has it, until the acquisition `has_ended`. `label` is
/// that of the acquisition.
pub async fn preempt(
    backend: &Backend,
    fence: &FenceName,
    label: &str,
    reason: &str,
    has_ended: &CancellationToken,
) -> anyhow::Result<()> {
    let releases = async {
        while timeout(PAUSE, has_ended.cancelled()).await.is_err() {
            if let Err(error) = release_other_lease(backend, fence, label, reason, has_ended).await {
                // The acquisition reports an outage. A lost lease means that the fence has a new holder.
                let may_pass =
                    ExitStatus::of(&error).is_temporary() || ExitStatus::of(&error) == ExitStatus::LeaseLost;
                if !may_pass && !has_ended.is_cancelled() {
                    return Err(error);
                }
            }
        }
        Ok(())
    };
    let give_up = async {
        has_ended.cancelled().await;
        tokio::time::sleep(MAX_DELAY).await;
    };
    tokio::select! {
        released = releases => released,
        () = give_up => Ok(()),
    }
}

async fn release_other_lease(
    backend: &Backend,
    fence: &FenceName,
    label: &str,
    reason: &str,
    has_ended: &CancellationToken,
) -> anyhow::Result<()> {
    let Some(status) = has_ended.run_until_cancelled(backend.fence(fence)).await else {
        return Ok(());
    };
    let Some(status) = status? else {
        return Ok(());
    };
    let info = status.info;
    let is_taken = info.held || info.reserved_for_ms.is_some();
    // The response that grants this run its lease may still be on its way.
    let is_own = info.label == label;
    // No forced release deletes the lock of another database's client.
    if !is_taken || is_own || info.held_for_other_database || has_ended.is_cancelled() {
        return Ok(());
    }
    // With the number, a request that arrives late does not end this run's own lease.
    let number = info.number.parse()?;
    backend.force_release(fence, Some(number), Some(reason)).await?;
    let holder = if info.label.is_empty() {
        "its holder"
    } else {
        &info.label
    };
    note(&format!("{fence} was taken from {holder} by force"));
    Ok(())
}
