#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    fencegate::migrate(&pool).await?; // creates the schema fencegate
    let locks = fencegate::connect_with(&pool.connect_options(), None).await?;
    let lease = locks.acquire("billing", std::time::Duration::from_secs(10)).await?; // renews itself
    let db = lease.guard(&pool); // Postgres checks the token of every write through `db`

    sqlx::query("update invoice set paid = true where id = 7").execute(&db).await?;
    sqlx::query("select fencegate.force_release('billing')").execute(&pool).await?; // as in a takeover
    if let Err(error) = sqlx::query("update invoice set paid = false where id = 7").execute(&db).await {
        println!("{error}"); // ... token 4 of billing is stale: it was released ...
    }
    Ok(())
}
