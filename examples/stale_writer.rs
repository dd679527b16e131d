//! The failure that fencegate prevents: a writer stalls, its lease expires, another one takes over, and then
//! the first one goes on as if nothing had happened. Needs nothing installed:
//!
//!     cargo run --example stale_writer

use std::{
    path::{Path, PathBuf},
    sync::mpsc::Receiver,
    time::Duration,
};

use fencegate::{Error, FencedTransaction, Isolation, Lease, SqliteFile, connect};
use tokio::sync::oneshot::Sender;

const FENCE: &str = "account:7";

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Result<()> {
    let file = std::env::temp_dir().join(format!("stale_writer-{}.db", std::process::id()));
    let (refusal, balance) = run(&file).await?;
    println!("the stalled writer: {refusal}");
    println!("the balance is {balance}: no deposit was lost");
    std::fs::remove_file(&file)?;
    Ok(())
}

/// Returns the error that the stalled writer gets, and the final balance.
pub async fn run(file: &Path) -> Result<(String, i64)> {
    let bank = SqliteFile::open(file).await?;
    sqlx::raw_sql("create table account (balance integer not null); insert into account values (0)")
        .execute(bank.pool())
        .await?;

    let (stall, stalled) = tokio::sync::oneshot::channel();
    let (resume, resumed) = std::sync::mpsc::channel();
    let path = file.to_owned();
    let first = std::thread::spawn(move || stalling_writer(path, stall, resumed));
    stalled.await?;
    // Locks and the application's own table in one file. On servers: postgres://... and perhaps etcd://...
    let locks = connect(&format!("sqlite:{}", file.display()), None).await?;
    // Waits until the first writer's lease has expired.
    let second = locks.acquire(FENCE, Duration::from_secs(10)).await?;
    deposit(&bank, &second, balance(&bank).await? + 20).await?;
    second.release().await?;
    resume.send(())?;
    let refusal = first.join().map_err(|_| "the first writer panicked")??;
    Ok((refusal, balance(&bank).await?))
}

#[tokio::main(flavor = "current_thread")]
async fn stalling_writer(file: PathBuf, stall: Sender<()>, resumed: Receiver<()>) -> Result<String> {
    let locks = connect(&format!("sqlite:{}", file.display()), None).await?;
    let bank = SqliteFile::open(&file).await?;
    let lease = locks.acquire(FENCE, Duration::from_millis(500)).await?;
    let stale_balance = balance(&bank).await?;
    // From here on its lease is not renewed, as in a process that is paused.
    lease.set_max_hold(Duration::from_millis(1))?;
    let _ = stall.send(());
    resumed.recv()?;
    // It goes on with the balance that it has read. Without the fence, the 20 would be lost.
    let refusal = match deposit(&bank, &lease, stale_balance + 10).await {
        Err(error) if error.is_stale() => error.to_string(),
        other => return Err(format!("expected a refusal, not {other:?}").into()),
    };
    // Now it knows that it has lost its lease, so it acquires the fence again and reads the new balance.
    let lease = locks.acquire(FENCE, Duration::from_secs(10)).await?;
    deposit(&bank, &lease, balance(&bank).await? + 10).await?;
    lease.release().await?;
    Ok(refusal)
}

async fn balance(bank: &SqliteFile) -> Result<i64> {
    Ok(sqlx::query_scalar("select balance from account")
        .fetch_one(bank.pool())
        .await?)
}

/// Leaves the decision to the database. `Lease::begin` would not even ask it, once the lease is lost.
async fn deposit(bank: &SqliteFile, lease: &Lease, balance: i64) -> std::result::Result<(), Error> {
    let isolation = Isolation::default();
    let mut transaction = FencedTransaction::begin(bank, lease.fence(), lease.token(), isolation).await?;
    sqlx::query("update account set balance = $1")
        .bind(balance)
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}
