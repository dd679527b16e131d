//! The commands. The word that names one on the command line is its verb.
//!
//! A new command also needs a group in `help.rs`, examples in `examples.txt`, and a row in
//! `docs/reference/commands.md`.

mod check;
mod completions;
mod config;
mod demo;
mod doctor;
mod history;
mod key;
mod lease;
mod man;
mod migrate;
mod protect;
mod prove;
mod read;
mod rejections;
mod reopen;
mod run;
mod serve;
mod status;
mod uninstall;
mod write;

use std::process::ExitCode;

use clap::Subcommand;

use crate::{args::ServeArgs, demo::WriterTask, logging, settings::Settings};

#[derive(Subcommand)]
pub enum Verb {
    /// Run a command while holding a lock
    Run(run::RunCommand),
    /// Acquire, renew, release and list leases
    #[command(subcommand)]
    Lease(lease::LeaseVerb),
    /// Show the holders of all fences and the newest refused writes
    Status(status::StatusCommand),
    /// Show who held a fence and how each lease ended, or check that a job has run
    History(history::HistoryCommand),
    /// Let a job run again for a scheduled time that is done
    Reopen(reopen::ReopenCommand),
    /// List refused writes
    Rejections(rejections::RejectionsCommand),
    /// Check whether a token may write now
    Check(check::CheckCommand),
    /// Write a record under a token
    Write(write::WriteCommand),
    /// Read a record, or list the records of a fence
    Read(read::ReadCommand),
    /// Let only the current token write to a table
    Protect(protect::ProtectCommand),
    /// Remove the protection of a table
    Unprotect(protect::UnprotectCommand),
    /// Test whether your application writes after it has lost its lock
    Prove(prove::ProveCommand),
    /// Create or update fencegate's tables and functions
    Migrate(migrate::MigrateCommand),
    /// Remove fencegate from a database: protections, functions and tables
    Uninstall(uninstall::UninstallCommand),
    /// Check that the servers are reachable and safely configured
    Doctor(doctor::DoctorCommand),
    /// Run the gateway, which lets only a lock's holder write your rows over HTTP
    Serve(Box<ServeArgs>),
    /// Print or check the settings of the gateway
    #[command(subcommand)]
    Config(config::ConfigVerb),
    /// Create API keys
    #[command(subcommand)]
    Key(key::KeyVerb),
    /// See a paused lock holder wake up, write, and be refused
    Demo(demo::DemoCommand),
    /// A writer of the demo
    #[command(hide = true)]
    DemoWriter,
    /// Print a script that completes command lines in a shell
    Completions(completions::CompletionsCommand),
    /// Write the manual pages into a folder
    Man(man::ManCommand),
}

impl Verb {
    pub fn log_filter(&self) -> &'static str {
        match self {
            Self::Serve(_) => logging::SERVICE_FILTER,
            Self::Demo(_) | Self::DemoWriter => logging::DEMO_FILTER,
            Self::Protect(_) | Self::Uninstall(_) => logging::NOTICE_FILTER,
            _ => logging::COMMAND_FILTER,
        }
    }

    pub async fn run(self, settings: &Settings) -> anyhow::Result<ExitCode> {
        match self {
            Self::Run(verb) => return verb.run(settings).await,
            Self::Doctor(verb) => return verb.run().await,
            Self::Demo(verb) => return verb.run().await,
            Self::Prove(verb) => return verb.run().await,
            Self::Lease(verb) => verb.run().await?,
            Self::Status(verb) => verb.run().await?,
            Self::History(verb) => verb.run().await?,
            Self::Reopen(verb) => verb.run().await?,
            Self::Rejections(verb) => verb.run().await?,
            Self::Check(verb) => verb.run().await?,
            Self::Write(verb) => verb.run().await?,
            Self::Read(verb) => verb.run().await?,
            Self::Protect(verb) => verb.run().await?,
            Self::Unprotect(verb) => verb.run().await?,
            Self::Migrate(verb) => verb.run().await?,
            Self::Uninstall(verb) => verb.run().await?,
            Self::Serve(args) => serve::run(*args).await?,
            Self::Config(verb) => verb.run(settings).await?,
            Self::Key(verb) => verb.run()?,
            Self::DemoWriter => WriterTask::receive()?.run().await?,
            Self::Completions(verb) => verb.run()?,
            Self::Man(verb) => verb.run()?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
