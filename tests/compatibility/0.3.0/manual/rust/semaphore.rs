use std::time::Duration;

async fn export(locks: &fencegate::Locks) -> Result<(), fencegate::Error> {
    let options = fencegate::AcquireOptions { wait: Duration::from_secs(60), ..Default::default() };
    let lease = locks.acquire_slot("export", 3, options).await?;
    lease.run(async { println!("exporting under {}", lease.fence()) }).await?;
    lease.release().await
}
