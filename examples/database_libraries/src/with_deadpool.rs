use deadpool_postgres::{Pool, PoolError};

pub async fn pay(pool: &Pool, lease: &fencegate::Lease) -> Result<(), PoolError> {
    let (fence, token) = (lease.fence().as_str(), lease.token().expose());
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    transaction
        .execute("select fencegate.enter($1, $2)", &[&fence, &token])
        .await?;
    transaction
        .execute("update example_payable set paid = true where id = 7", &[])
        .await?;
    Ok(transaction.commit().await?)
}
