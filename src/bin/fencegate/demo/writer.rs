//! A writer of the demo: a process that reads a list, adds its name and writes it back, under a lock.

use std::time::Duration;

use fencegate::{
    AcquireOptions, FenceName,
    internal::{
        lease::LeaseGrant,
        store::{Change, Condition, Store, StoreError, Value, Write},
    },
};
use serde::{Deserialize, Serialize};

use super::ServerUrls;

/// The step after which a writer waits for the end of its input.
pub const READ_STEP: &str = "reads";

/// The task of a writer process. It is passed on standard input, because the URLs may contain passwords.
#[derive(Clone, Serialize, Deserialize)]
pub struct WriterTask {
    pub name: char,
    pub fence: String,
    pub ttl: Duration,
    pub is_fenced: bool,
    pub servers: ServerUrls,
}

impl WriterTask {
    pub fn receive() -> anyhow::Result<Self> {
        Ok(serde_json::from_str(&read_line()?)?)
    }

    /// Prints a line for each step. If its write is refused, the writer begins again, as a program should.
    pub async fn run(self) -> anyhow::Result<()> {
        let (locks, store) = self.servers.open().await?;
        let fence = &self.fence.parse()?;
        let options = AcquireOptions {
            ttl: self.ttl,
            wait: self.ttl * 2 + Duration::from_secs(20),
            label: format!("demo writer {}", self.name),
            nonce: None,
        };
        loop {
            let mut lease = locks.acquire_grant(fence, options.clone()).await?;
            println!(
                "acquires the lock for {} s: token {}",
                lease.term.ttl.as_secs_f32(),
                lease.token
            );
            let mut list = read_list(&*store, fence).await?;
            println!("{READ_STEP} {}", format_list(&list));
            read_line()?;
            list.push(self.name.to_string());
            let new_list = Change::Put(Value {
                bytes: serde_json::to_vec(&list)?,
                content_type: "application/json".into(),
            });
            if !self.is_fenced {
                // A database without fencing accepts each write. To show that, each write gets a new token.
                locks.release(fence, &lease.token).await?;
                lease = locks.acquire_grant(fence, options.clone()).await?;
            }
            match change_list(&*store, &lease, new_list).await {
                Ok(()) => {
                    println!("writes {}", format_list(&list));
                    locks.release(fence, &lease.token).await?;
                    return Ok(());
                }
                Err(StoreError::Refused(refusal)) => {
                    let (token, current) = (refusal.presented, refusal.current.unwrap_or_default());
                    println!(
                        "writes {}: REFUSED, the current token is {current}, not {token}",
                        format_list(&list)
                    );
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn read_line() -> std::io::Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(line)
}

pub fn format_list(list: &[String]) -> String {
    format!("[{}]", list.join(", "))
}

pub async fn read_list(store: &dyn Store, fence: &FenceName) -> anyhow::Result<Vec<String>> {
    match store.read(fence, &"list".parse()?).await? {
        Some(record) => Ok(serde_json::from_slice(&record.value.bytes)?),
        None => Ok(Vec::new()),
    }
}

pub async fn change_list(store: &dyn Store, lease: &LeaseGrant, change: Change) -> Result<(), StoreError> {
    let write = Write {
        fence: lease.fence.clone(),
        token: lease.token.digest(),
        key: "list".parse().expect("a valid key"),
        change,
        condition: Condition::Always,
    };
    store.write(write).await.map(drop)
}
