//! The demo: two processes add their names to a list in a database, each under a lock. One of them loses its
//! lock without noticing, and writes all the same. With the fence its write is refused; without it an update
//! is lost.
//!
//! Everything really happens: the writers are processes of their own, they send HTTP requests to a gateway,
//! and one of them is stopped with SIGSTOP.

mod gateway;
mod lock_observer;
mod screen;
mod writer;

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use fencegate::{AcquireOptions, FenceName, client::WriteOptions};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

pub use gateway::DemoGateway;
pub use lock_observer::LockObserver;
pub use screen::Screen;
pub use writer::WriterTask;

/// How long a writer may take for a step, in addition to the leases that it waits for.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// How the first writer loses its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// It is stopped until its lease has expired
    Pause,
    /// An operator releases its lock while it works
    ForceRelease,
}

/// The servers, the same for both runs of the demo.
pub struct Servers {
    pub gateway: DemoGateway,
    /// Only for a lock service that numbers its locks.
    pub observer: Option<LockObserver>,
}

/// Plays a scenario once, and prints each step when it happens.
pub async fn play(
    servers: &Servers,
    scenario: Scenario,
    ttl: Duration,
    is_fenced: bool,
    screen: &mut Screen,
) -> anyhow::Result<()> {
    let client = servers.gateway.access.client()?;
    let observer = servers.observer.as_ref().filter(|_| is_fenced);
    let suffix = if is_fenced { "fenced" } else { "unfenced" };
    let fence: FenceName = format!("demo:{}:{suffix}", std::process::id()).parse()?;
    screen.start_clock();
    let writer = |name| WriterTask {
        name,
        fence: fence.to_string(),
        ttl,
        is_fenced,
        gateway: servers.gateway.access.clone(),
    };
    let mut a = Writer::start(&writer('A')).await?;
    a.print_until_read(screen, observer, &fence).await?;
    match scenario {
        Scenario::Pause => {
            a.stop().await?;
            screen.step('A', "is stopped (SIGSTOP), as by a long garbage collection")?;
            screen.step('B', "wants the lock, and waits until A's lease has expired")?;
        }
        Scenario::ForceRelease => {
            client.force_release(&fence, None).await?;
            screen.step('A', "loses its lock: an operator releases it by force")?;
        }
    }
    let mut b = Writer::start(&writer('B')).await?;
    b.print_until_read(screen, observer, &fence).await?;
    b.print_all(screen).await?;
    if scenario == Scenario::Pause {
        screen.step('A', "is woken (SIGCONT), and still believes that it has the lock")?;
        kill_process(a.pid, Signal::CONT)?;
    }
    a.print_all(screen).await?;

    let list = writer::read_list(&client, &fence).await?;
    let (is_lost, list) = (!list.iter().any(|name| name == "B"), writer::format_list(&list));
    if is_lost {
        screen.result(&format!("The list is {list}: B's update is LOST."), true)?;
    } else {
        screen.result(&format!("The list is {list}: both updates are there."), false)?;
    }
    ensure!(is_lost != is_fenced, "the demo had an unexpected result");
    // Only the record is deleted. The fence stays in the database until it is deleted as idle.
    let options = AcquireOptions {
        wait: STEP_TIMEOUT,
        ..AcquireOptions::default()
    };
    let token = client.acquire_grant(&fence, &options).await?.token;
    client
        .delete(&fence, &token, &writer::list_key(), &WriteOptions::default())
        .await?;
    client.release(&fence, &token).await?;
    Ok(())
}

/// The process of a writer. It is killed when this is dropped, also if it is stopped.
struct Writer {
    name: char,
    pid: Pid,
    process: Child,
    /// The writer does not write the list until this pipe is closed.
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
    timeout: Duration,
}

impl Writer {
    async fn start(task: &WriterTask) -> anyhow::Result<Self> {
        let mut process = Command::new(std::env::current_exe()?)
            .arg("demo-writer")
            .kill_on_drop(true)
            // Ctrl-C ends this process, which then ends the writers.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting a writer")?;
        let pid = process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let mut input = process.stdin.take().context("no standard input")?;
        let task_line = format!("{}\n", serde_json::to_string(task)?);
        input.write_all(task_line.as_bytes()).await?;
        Ok(Self {
            name: task.name,
            pid: pid.context("the writer has no process id")?,
            input: Some(input),
            output: BufReader::new(process.stdout.take().context("no standard output")?).lines(),
            process,
            timeout: task.ttl * 2 + STEP_TIMEOUT,
        })
    }

    /// Prints the writer's steps until it has read the list, and what the lock service says of its lock.
    async fn print_until_read(
        &mut self,
        screen: &mut Screen,
        observer: Option<&LockObserver>,
        fence: &FenceName,
    ) -> anyhow::Result<()> {
        while let Some(step) = self.next_step().await? {
            screen.step(self.name, &step)?;
            if step.starts_with(writer::READ_STEP) {
                return Ok(());
            }
            if let Some(observer) = observer
                && let Some(lock) = observer.describe_lock(fence).await?
            {
                screen.detail(&lock)?;
            }
        }
        anyhow::bail!("writer {} ended too early", self.name)
    }

    /// Lets the writer write, and prints its steps until it has ended.
    async fn print_all(&mut self, screen: &mut Screen) -> anyhow::Result<()> {
        self.input = None;
        while let Some(step) = self.next_step().await? {
            match step.strip_prefix(writer::DETAIL_PREFIX) {
                Some(detail) => screen.detail(detail)?,
                None => screen.step(self.name, &step)?,
            }
        }
        let status = self.process.wait().await?;
        ensure!(status.success(), "writer {} failed", self.name);
        Ok(())
    }

    async fn next_step(&mut self) -> anyhow::Result<Option<String>> {
        let line = tokio::time::timeout(self.timeout, self.output.next_line()).await;
        Ok(line.with_context(|| format!("writer {} is not responding", self.name))??)
    }

    /// Stops the process, and returns when it is surely stopped.
    async fn stop(&self) -> anyhow::Result<()> {
        let pid = self.pid;
        kill_process(pid, Signal::STOP)?;
        // Drop the status there, because on macOS it cannot be sent to another thread.
        let wait = move || waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT).map(drop);
        tokio::task::spawn_blocking(wait).await??;
        Ok(())
    }
}
