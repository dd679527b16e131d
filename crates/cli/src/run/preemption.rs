//! `fencegate run --preempt`: forced releases while the run waits in the fence's queue.
//!
//! One forced release is not enough, because it gives the fence to the first waiter. That may be another one.

use std::time::Duration;

use fencegate::{FenceName, internal::text::shell_word};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{
    backend::Backend,
    exit_status::{ExitStatus, Failure},
    output::{format_milliseconds, note},
};

/// The pause before each look at the fence. In the first one, the run joins the queue.
const PAUSE: Duration = Duration::from_millis(250);

/// How long a forced release may still take when the acquisition has ended.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Releases the fence by force whenever another client has it, until the acquisition `has_ended`. `label` is
/// that of the acquisition, and no other process may have it. Fails if the fence is only reserved.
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
    if let Some(ms) = info
        .reserved_for_ms
        .filter(|_| !info.held || status.holder_lacks_token)
    {
        let message = format!(
            "{fence} is reserved for another {} by a job with --once, which would run again. If that is \
             intended, first run: fencegate lease release {} --force",
            format_milliseconds(ms),
            shell_word(fence.as_str())
        );
        return Err(Failure::error(ExitStatus::Held, message));
    }
    // The response that grants this run its lease may still be on its way.
    let is_own = info.label == label;
    // No forced release deletes the lock of another database's client.
    if !info.held || is_own || info.held_for_other_database || has_ended.is_cancelled() {
        return Ok(());
    }
    // With the number, a request that arrives late does not end this run's own lease.
    let number = info.number.parse()?;
    let released = backend.force_release(fence, Some(number), Some(reason)).await?;
    if released.was_free {
        return Ok(());
    }
    let holder = if info.label.is_empty() {
        "its holder"
    } else {
        &info.label
    };
    note(&format!("{fence} was taken from {holder} by force"));
    Ok(())
}
