use axum::extract::{Path, State};
use fencegate::{CallerToken, Error};
use sqlx::PgPool;

async fn pay(State(pool): State<PgPool>, Path(id): Path<i32>, token: CallerToken) -> Result<(), Error> {
    let db = token.guard(&pool, "billing").await?;
    sqlx::query("update invoice set paid = true where id = $1").bind(id).execute(&db).await?;
    Ok(())
}
