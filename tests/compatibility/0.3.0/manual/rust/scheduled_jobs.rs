use fencegate::{Error, Lease, Locks, Run, RunOptions};

async fn close_the_day(locks: &Locks, pool: &sqlx::PgPool, day: &str) -> Result<(), Error> {
    let work = async |lease: &Lease| {
        let mut transaction = lease.guard(pool).begin().await?;
        sqlx::query("call close_the_day()").execute(&mut *transaction).await?;
        lease.complete(&mut transaction).await?;
        transaction.commit().await.map_err(Error::from)
    };
    let options = RunOptions::new().exactly_once(true).wait(std::time::Duration::from_secs(3600));
    if let Run::Skipped(skip) = locks.once_for_with("nightly", day, options, work).await? {
        println!("{skip}");
    }
    Ok(())
}

fn start(locks: Locks, pool: sqlx::PgPool) {
    tokio::spawn(async move { close_the_day(&locks, &pool, "2026-12-26").await });
}
