//! `fencegate check`.

use clap::Args;
use fencegate::FenceName;
use serde_json::json;

use crate::{
    args::{BackendArgs, TokenArgs},
    output::OutputArgs,
};

/// For resources outside the database. The answer is already old when it arrives.
#[derive(Args)]
pub struct CheckCommand {
    /// Name of the fence
    fence: FenceName,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl CheckCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let token = self.token.read()?;
        self.backend
            .connect_existing()
            .await?
            .check(&self.fence, &token)
            .await?;
        let checked = json!({"fence": self.fence.as_str(), "current": token.to_string()});
        self.output.print(&checked, || {
            format!("{token} is the current token of {}", self.fence)
        })
    }
}
