//! Leader election with a fenced leader: candidates campaign, one leads, and it steps down when it loses its
//! lease. Its writes are refused from then on, even before it notices. In two terminals, with nothing
//! installed:
//!
//!     cargo run --example leader -- alice
//!     cargo run --example leader -- bob
//!
//! Stop the leader with Ctrl-Z, wait ten seconds until the other one leads, and continue it with `fg`.

use std::{convert::Infallible, path::Path, time::Duration};

use fencegate::{Error, Lease, Locks, SqliteFile, connect};

const TTL: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let candidate = std::env::args().nth(1).ok_or("give the candidate's name")?;
    let path = Path::new("leader.db");
    // On servers: postgres://... and perhaps zookeeper://...
    let locks = connect(&format!("sqlite:{}", path.display()), None).await?;
    let file = open(path).await?;
    campaign(&locks, &file, &candidate, |event| println!("{candidate} {event}")).await?;
    Ok(())
}

/// Opens the file, and creates the application's table.
pub async fn open(path: &Path) -> Result<SqliteFile, Box<dyn std::error::Error>> {
    let file = SqliteFile::open(path).await?;
    let create = "create table if not exists example_decision
                  (number integer primary key, leader text not null)";
    sqlx::raw_sql(create).execute(file.pool()).await?;
    Ok(file)
}

/// Campaigns, leads, steps down, and campaigns again.
pub async fn campaign(
    locks: &Locks,
    file: &SqliteFile,
    candidate: &str,
    mut report: impl FnMut(String),
) -> Result<(), Box<dyn std::error::Error>> {
    loop {
        let lease = locks.acquire("leader", TTL).await?;
        report(format!("leads with token {}", lease.token()));
        // Drops the leader's work when the lease is lost.
        match lease.run(lead(&lease, file, candidate)).await {
            Err(lost) => report(format!("steps down: {lost}")),
            // A write was under way when the lease was lost, and was refused.
            Ok(Err(refused)) if refused.needs_new_lease() => report(format!("steps down: {refused}")),
            Ok(Err(error)) => return Err(error.into()),
            Ok(Ok(never)) => match never {},
        }
    }
}

/// Makes ten decisions a second.
async fn lead(lease: &Lease, file: &SqliteFile, leader: &str) -> Result<Infallible, Error> {
    loop {
        let mut transaction = lease.begin(file).await?;
        sqlx::query("insert into example_decision (leader) values ($1)")
            .bind(leader)
            .execute(&mut *transaction)
            .await?;
        transaction.commit().await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
