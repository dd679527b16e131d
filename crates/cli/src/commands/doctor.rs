//! `fencegate doctor`.

use std::process::ExitCode;

use clap::{Arg, Args, Command};

use crate::{
    args::{GatewayArgs, ServeArgs},
    doctor::{self, Severity},
    exit_status::ExitStatus,
    output::OutputArgs,
};

#[derive(Args)]
#[command(
    after_help = "doctor also takes all flags and settings of `serve`, and checks that a gateway can start \
        with them.\n\nExit status: 0 without problems, 3 with warnings, 4 if something is unsafe, 69 if a \
        server does not answer or a gateway cannot start. A file that cannot be read here is a warning.",
    mut_args = adapt_flags()
)]
pub struct DoctorCommand {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: Box<ServeArgs>,
    #[command(flatten)]
    gateway: GatewayArgs,
}

/// Leaves most flags of `serve` to its own help, and accepts a URL whose file cannot be read.
fn adapt_flags() -> impl Fn(Arg) -> Arg {
    let serve = ServeArgs::augment_args(Command::new("serve"));
    move |arg| match arg.get_id().as_str() {
        "config" => arg,
        "store" | "locks" => arg.value_parser(doctor::parse_url),
        "table" => arg
            .help("Also check these tables, which a gateway serves")
            .long_help(None),
        "function" => arg
            .help("Also check these functions, which a gateway serves")
            .long_help(None),
        id if serve.get_arguments().any(|flag| flag.get_id() == id) => arg.hide(true),
        _ => arg,
    }
}

impl DoctorCommand {
    pub async fn run(mut self) -> anyhow::Result<ExitCode> {
        let report = doctor::examine(&mut self.serve, self.gateway.client()?).await?;
        self.output.print(&report, || report.to_string())?;
        Ok(match report.worst() {
            Severity::Ok | Severity::Note => ExitCode::SUCCESS,
            Severity::Warning => ExitStatus::Warnings.into(),
            Severity::Down => ExitStatus::Unavailable.into(),
            Severity::Unsafe => ExitStatus::Unsafe.into(),
        })
    }
}
