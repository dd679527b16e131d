async fn bill(locks: &Locks, pool: &PgPool, day: &str, charge: impl AsyncFn()) -> Result<(), Error> {
    let work = async |lease: &Lease| -> Result<(), Error> {
        charge().await;
        sqlx::query("update invoice set paid = true")
            .execute(&lease.guard(pool))
            .await?;
        Ok(())
    };
    locks.once_for("billing", day, work).await.map(drop)
}
