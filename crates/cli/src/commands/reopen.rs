//! `fencegate reopen`: lets a job run again for a scheduled time.

use clap::Args;
use fencegate::{FenceName, ScheduledTime};
use serde_json::json;

use crate::{args::BackendArgs, output::OutputArgs};

#[derive(Args)]
pub struct ReopenCommand {
    /// Name of the job's fence
    fence: FenceName,
    /// The scheduled time, as for `run --once-for`
    #[arg(allow_hyphen_values = true)]
    time: ScheduledTime,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl ReopenCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let (fence, time) = (&self.fence, self.time);
        let backend = self.backend.connect_existing().await?;
        let is_reopened = backend.reopen(fence, time).await?;
        let json =
            json!({"fence": fence.as_str(), "scheduled_for": time.to_string(), "reopened": is_reopened});
        self.output.print(&json, || {
            if is_reopened {
                format!("the next attempt of {fence} for {time} will run")
            } else {
                format!("nothing was changed: the next attempt of {fence} for {time} runs anyway")
            }
        })
    }
}
