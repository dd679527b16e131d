//! A writer of the demo: a process that reads a list, adds its name and writes it back, under a lock. It
//! talks to the gateway only.

use std::time::Duration;

use anyhow::ensure;
use fencegate::{
    AcquireOptions, FenceName, RecordKey,
    client::{Client, ProblemDetails, path},
    internal::lease::LeaseGrant,
};
use reqwest::StatusCode;
use serde::{Deserialize, Serialize};

use super::gateway::GatewayAccess;

/// The step after which a writer waits for the end of its input.
pub const READ_STEP: &str = "reads";

/// Begins a line of a writer's output that belongs to the step before it.
pub const DETAIL_PREFIX: &str = "  ";

/// The task of a writer process. It is passed on standard input, because it contains the API key.
#[derive(Clone, Serialize, Deserialize)]
pub struct WriterTask {
    pub name: char,
    pub fence: String,
    pub ttl: Duration,
    pub is_fenced: bool,
    pub gateway: GatewayAccess,
}

impl WriterTask {
    pub fn receive() -> anyhow::Result<Self> {
        Ok(serde_json::from_str(&read_line()?)?)
    }

    /// Prints a line for each step. If its write is refused, the writer begins again, as a program should.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = self.gateway.client()?;
        let fence = &self.fence.parse()?;
        let options = AcquireOptions {
            ttl: self.ttl,
            wait: self.ttl * 2 + Duration::from_secs(20),
            label: format!("demo writer {}", self.name),
            ..AcquireOptions::default()
        };
        loop {
            let mut lease = client.acquire_grant(fence, &options).await?;
            let seconds = lease.term.ttl.as_secs_f32();
            println!("acquires the lock for {seconds} s: token {}", lease.token);
            let mut list = read_list(&client, fence).await?;
            println!("{READ_STEP} {}", format_list(&list));
            read_line()?;
            list.push(self.name.to_string());
            if !self.is_fenced {
                // A database without fencing accepts each write. To show that, each write gets a new token.
                client.release(fence, &lease.token).await?;
                lease = client.acquire_grant(fence, &options).await?;
            }
            if self.write_list(&lease, &list).await? {
                return Ok(client.release(fence, &lease.token).await?);
            }
        }
    }

    /// Writes the list, and prints request and response. Returns `false` if the token is stale.
    async fn write_list(&self, lease: &LeaseGrant, list: &[String]) -> anyhow::Result<bool> {
        let (path, token) = (path::record(&lease.fence, &list_key()), &lease.token);
        let http = reqwest::Client::builder().no_proxy().build()?;
        let request = http
            .put(format!("{}{path}", self.gateway.url))
            .bearer_auth(&self.gateway.api_key)
            .header("Fencing-Token", token.expose());
        let response = request.json(list).send().await?;
        let (status, list) = (response.status(), format_list(list));
        if status.is_success() {
            println!("writes {list}");
        } else {
            let problem: ProblemDetails = response.json().await?;
            ensure!(status == StatusCode::PRECONDITION_FAILED, "{}", problem.detail);
            let current = problem.current.unwrap_or_default();
            println!("writes {list}: REFUSED, the current token is {current}, not {token}");
        }
        if self.is_fenced {
            println!("{DETAIL_PREFIX}> PUT {path}");
            // The rest of a token is secret.
            println!("{DETAIL_PREFIX}> Fencing-Token: {token}-...");
            println!("{DETAIL_PREFIX}< {status}");
        }
        Ok(status.is_success())
    }
}

fn read_line() -> std::io::Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(line)
}

pub fn list_key() -> RecordKey {
    "list".parse().expect("a valid key")
}

pub fn format_list(list: &[String]) -> String {
    format!("[{}]", list.join(", "))
}

pub async fn read_list(client: &Client, fence: &FenceName) -> anyhow::Result<Vec<String>> {
    match client.read(fence, &list_key()).await? {
        Some(record) => Ok(serde_json::from_slice(&record.value.bytes)?),
        None => Ok(Vec::new()),
    }
}
