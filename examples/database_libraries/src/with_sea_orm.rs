use sea_orm::{ConnectionTrait, DatabaseConnection, DbBackend, DbErr, Statement, TransactionTrait};

pub async fn pay(database: &DatabaseConnection, lease: &fencegate::Lease) -> Result<(), DbErr> {
    let values = [lease.fence().as_str().into(), lease.token().expose().into()];
    let enter = Statement::from_sql_and_values(DbBackend::Postgres, "select fencegate.enter($1, $2)", values);
    let transaction = database.begin().await?;
    transaction.execute_raw(enter).await?;
    transaction
        .execute_unprepared("update invoice set paid = true where id = 7")
        .await?;
    transaction.commit().await
}
