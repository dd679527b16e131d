trait MyLock: Clone + Send + Sync + 'static {
    /// Extends the lock, and returns whether this program still holds it.
    fn renew(self) -> impl Future<Output = std::io::Result<bool>> + Send + 'static;
}

async fn bill(locks: fencegate::Locks, pool: &sqlx::PgPool, lock: impl MyLock) -> Result<(), fencegate::Error> {
    let lease = locks.take("billing", move || lock.clone().renew()).await?;
    sqlx::query("update invoice set paid = true where id = 7").execute(&lease.guard(pool)).await?;
    lease.release().await
}
