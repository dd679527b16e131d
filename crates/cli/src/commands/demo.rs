//! `fencegate demo`.

use std::{
    io::{self, IsTerminal},
    os::unix::process::ExitStatusExt,
    process::ExitCode,
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use rustix::process::Signal;

use crate::{
    demo::{DemoGateway, LockObserver, Scenario, Screen, Servers, play},
    help::FIRST_STEPS,
    process::signals::exit_code,
    values,
};

const INTRODUCTION_TEXT: &str = "\
Two processes, A and B, add their names to a list in a database, through an HTTP
gateway. Each acquires a lock first, reads the list, and writes it back. But A
loses its lock in between, and does not know it.

WITH FENCEGATE: each lock comes with a numbered token, which each write sends along.
The database accepts the newest one only: that is the current token.
";

const WITHOUT_FENCE: &str = "
THE SAME WITHOUT TOKENS: the database accepts every write.
";

const NEXT_STEPS: &str = "
Now with a table of yours:
";

const OTHER_WAYS: &str = "

Over HTTP, as above (docs/guide/tutorial-curl.md):
  fencegate serve --table invoice:fence=billing

From Rust (docs/clients/rust.md):
  let lease = locks.acquire(\"billing\", ttl).await?;
  let db = lease.guard(&pool);
  query.execute(&db).await?;

From Python, Node.js, Java or Go: README.md";

/// Has no settings: they may name a production database, which the run without tokens must not reach.
#[derive(Args)]
#[command(
    after_help = "The demo starts a gateway of its own. Without --store it uses a temporary SQLite file. \
        With --store, it installs fencegate's tables in that database, and leaves a few fences named \
        demo:... behind."
)]
pub struct DemoCommand {
    /// How A loses its lock
    #[arg(long, value_name = "SCENARIO", default_value = "pause")]
    scenario: Scenario,
    /// Database: postgres://user@host:5432/database or sqlite:FILE [default: a temporary file]
    ///
    /// file:FILE reads the URL from a file.
    #[arg(long, value_name = "URL", value_parser = values::secret)]
    store: Option<String>,
    /// Lock service, such as etcd://host:2379 [default: the database]
    #[arg(long, value_name = "URL", value_parser = values::secret)]
    locks: Option<String>,
    /// How long a lease lasts
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = values::duration)]
    ttl: Duration,
}

impl DemoCommand {
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        // The writers are killed and the temporary file is deleted when `show` is dropped.
        let shown = tokio::select! {
            shown = self.show() => shown,
            _ = tokio::signal::ctrl_c() => return Ok(exit_code(ExitStatusExt::from_raw(Signal::INT.as_raw()))),
        };
        let is_closed_pipe = |error: &anyhow::Error| {
            let error = error.downcast_ref::<io::Error>();
            error.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        };
        match shown {
            Err(error) if !is_closed_pipe(&error) => Err(error),
            _ => Ok(ExitCode::SUCCESS),
        }
    }

    async fn show(&self) -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = format!("sqlite:{}", folder.path().join("demo.db").display());
        let url = self.store.as_ref().unwrap_or(&file);
        let (locks, store) = fencegate_gateway::open(url, self.locks.as_deref()).await?;
        store.migrate().await.with_context(|| store.describe())?;
        // Fails with the name of a lock service that does not answer, before a writer waits for it.
        locks.status("demo:check").await?;
        let observer = match &self.locks {
            Some(url) => LockObserver::connect(url).await?,
            None => None,
        };
        let gateway = DemoGateway::start(locks, store, folder.path()).await?;
        let servers = Servers { gateway, observer };

        let has_colours =
            io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let mut screen = Screen::new(has_colours);
        screen.print(INTRODUCTION_TEXT)?;
        play(&servers, self.scenario, self.ttl, true, &mut screen).await?;
        screen.print(WITHOUT_FENCE)?;
        play(&servers, self.scenario, self.ttl, false, &mut screen).await?;
        servers.gateway.stop().await?;
        Ok(screen.print(&format!("{NEXT_STEPS}{FIRST_STEPS}{OTHER_WAYS}"))?)
    }
}
