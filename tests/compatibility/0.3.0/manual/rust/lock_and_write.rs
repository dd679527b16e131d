use std::time::Duration;

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let service = std::env::var("FENCEGATE_LOCKS").ok(); // without one, Postgres grants the leases
    let locks = fencegate::LocksOptions::new()
        .max_connections(4) // in addition to those of `pool`
        .connect_with(&pool.connect_options(), service.as_deref())
        .await?;

    let lease = locks.acquire("billing", Duration::from_secs(10)).await?; // renews itself
    let db = lease.guard(&pool); // Postgres checks the token of every write through `db`
    for invoice in sqlx::query!("select id from invoice where not paid")
        .fetch_all(&db)
        .await?
    {
        sqlx::query!("update invoice set paid = true where id = $1", invoice.id)
            .execute(&db)
            .await?;
    }
    lease.release().await?;
    Ok(())
}
