async fn transfer(lease: &fencegate::Lease, pool: &sqlx::PgPool) -> sqlx::Result<()> {
    let db = lease.guard(pool);
    let mut transaction = db.begin().await?; // or begin_with(Isolation::Serializable)
    sqlx::query("update account set cents = cents - 100 where id = 7").execute(&mut *transaction).await?;
    sqlx::query("update account set cents = cents + 100 where id = 9").execute(&mut *transaction).await?;
    transaction.commit().await
}
