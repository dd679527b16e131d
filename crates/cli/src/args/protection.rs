//! The arguments that `protect` and `unprotect` share.

use std::time::Duration;

use clap::Args;

use super::servers::StoreArgs;
use crate::{output::OutputArgs, values};

#[derive(Args)]
pub struct ProtectionArgs {
    /// How long to wait for transactions that use the table or its partitions. Other writers wait meanwhile,
    /// too
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    pub lock_timeout: Duration,
    #[command(flatten)]
    pub output: OutputArgs,
    #[command(flatten)]
    pub store: StoreArgs,
}
