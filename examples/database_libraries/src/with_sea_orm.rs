use sea_orm::{ConnectionTrait, DatabaseConnection};

pub async fn pay(
    database: &DatabaseConnection,
    lease: &fencegate::Lease,
) -> Result<(), Box<dyn std::error::Error>> {
    let db = DatabaseConnection::from(lease.pool(database.get_postgres_connection_pool()).await?);
    db.execute_unprepared("update example_payable set paid = true where id = 7")
        .await?;
    Ok(())
}
