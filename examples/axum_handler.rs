//! An HTTP handler that writes under the token of its caller, which holds the lease.
//!
//!     cargo run --example axum_handler -- postgres://postgres@localhost/postgres 127.0.0.1:3000
//!     curl -X POST -H "Fencing-Token: $TOKEN" http://127.0.0.1:3000/invoices/1/pay

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use fencegate::{CallerToken, Error};
use sqlx::PgPool;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let url = arguments.next().ok_or("give the URL of a Postgres database")?;
    let address = arguments.next().unwrap_or_else(|| "127.0.0.1:3000".into());
    let pool = PgPool::connect(&url).await?;
    create_invoices(&pool).await?;
    let listener = tokio::net::TcpListener::bind(&address).await?;
    axum::serve(listener, router(pool)).await?;
    Ok(())
}

/// Creates the example's table, with the invoices 1 to 5.
pub async fn create_invoices(pool: &PgPool) -> sqlx::Result<()> {
    let create = "create table if not exists example_axum_invoice as
                  select generate_series(1, 5) as id, null::text as paid_by";
    sqlx::raw_sql(create).execute(pool).await?;
    Ok(())
}

pub fn router(pool: PgPool) -> Router {
    Router::new()
        .route("/invoices/{id}/pay", post(pay))
        .with_state(pool)
}

async fn pay(
    State(pool): State<PgPool>,
    Path(id): Path<i32>,
    token: CallerToken,
) -> Result<StatusCode, Error> {
    // The service names the fence. A caller that has lost it gets a 412.
    let db = token.guard(&pool, "invoices:2026-11").await?;
    let update = "update example_axum_invoice set paid_by = 'http' where id = $1 and paid_by is null";
    let paid = sqlx::query(update).bind(id).execute(&db).await?;
    Ok(match paid.rows_affected() {
        0 => StatusCode::CONFLICT,
        _ => StatusCode::NO_CONTENT,
    })
}
