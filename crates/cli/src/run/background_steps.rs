//! How long `run` waits for the processes that a scheduled job's command has left running.
//!
//! After `step &` without `wait`, the time would be done while the step has yet to write, and its write would
//! be refused. But a helper such as `cloud-sql-proxy &` never exits, and must not keep the lease. So `run`
//! waits for a grace period, which begins again whenever it sees a session with the job's token.

use std::time::Duration;

use rustix::process::Pid;
use tokio::time::Instant;

use super::job_database::JobDatabase;
use crate::{output::note, process::processes::describe_processes};

/// How often to ask the database for sessions.
const SESSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct BackgroundSteps {
    database: JobDatabase,
    grace: Duration,
    /// `None` until the command has exited.
    wait: Option<StepWait>,
}

struct StepWait {
    begun: Instant,
    last_poll: Instant,
    last_session: Instant,
    is_announced: bool,
}

impl BackgroundSteps {
    pub fn new(database: JobDatabase, grace: Duration) -> Self {
        Self {
            database,
            grace,
            wait: None,
        }
    }

    /// Returns whether to go on waiting for these running processes, and names them if not.
    pub async fn are_worth_waiting_for(&mut self, running: &[Pid]) -> bool {
        let now = Instant::now();
        let wait = self.wait.get_or_insert(StepWait {
            begun: now,
            last_poll: now,
            last_session: now,
            is_announced: false,
        });
        let is_grace_over = now >= wait.last_session + self.grace;
        if !is_grace_over && now < wait.last_poll + SESSION_POLL_INTERVAL {
            return true;
        }
        wait.last_poll = now;
        if self.database.has_sessions().await {
            wait.last_session = Instant::now();
            if now >= wait.begun + self.grace && !std::mem::replace(&mut wait.is_announced, true) {
                note(&format!(
                    "the command has exited, but a session with its token is open: waiting for {}",
                    describe_processes(running)
                ));
            }
        } else if is_grace_over {
            note(&format!(
                "the command has left processes running: {}. The lease ends now, so protected tables refuse \
                 their writes. If they are steps of the job, end its script with `wait`",
                describe_processes(running)
            ));
            return false;
        }
        true
    }
}
