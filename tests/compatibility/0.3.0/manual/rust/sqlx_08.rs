use sqlx08 as sqlx;

pub async fn pay(pool: &sqlx::PgPool, lease: &fencegate::Lease) -> sqlx::Result<()> {
    let mut transaction = pool.begin().await?;
    let enter = sqlx::query("select fencegate.enter($1, $2)");
    enter
        .bind(lease.fence().as_str())
        .bind(lease.token().expose())
        .execute(&mut *transaction)
        .await?;
    sqlx::query("update invoice set paid = true where id = 7")
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}
