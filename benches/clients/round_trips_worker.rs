//! The Rust worker of round_trips.py, which describes its orders. The driver is `guard` or `pool`.

use std::{env, error::Error, time::Duration};

use sqlx::{
    PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};

const UPDATE: &str = "update counter set n = n + 1 where id = 1";

/// Runs an order on a pool or a guard, which have the same methods.
macro_rules! obey {
    ($order:expr, $db:expr) => {
        if $order == "statement" {
            sqlx::query(UPDATE).execute($db).await?;
        } else {
            let mut transaction = $db.begin().await?;
            sqlx::query(UPDATE).execute(&mut *transaction).await?;
            transaction.commit().await?;
        }
    };
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (url, driver) = (env::var("DATABASE_URL")?, env::args().nth(1).unwrap_or_default());
    let mut options: PgConnectOptions = url.parse()?;
    if env::var_os("POOLED").is_some() {
        options = options.statement_cache_capacity(0).extra_float_digits(None);
    }
    let mut pool = PgPoolOptions::new()
        .max_connections(1)
        .connect_with(options)
        .await?;
    let locks = fencegate::connect(&url, None).await?;
    let mut lease = None;
    for order in std::io::stdin().lines() {
        match (order?.as_str(), &lease) {
            ("lock", _) => {
                let held = locks.acquire("trips", Duration::from_secs(600)).await?;
                if driver == "pool" {
                    pool = held.pool(&pool).await?;
                }
                lease = Some(held);
            }
            (order, Some(lease)) if driver == "guard" => obey!(order, &lease.guard(&pool)),
            (order, _) => obey!(order, &pool),
        }
        until_idle(&pool).await;
        println!("done");
    }
    if let Some(lease) = lease {
        lease.release().await?;
    }
    Ok(())
}

/// sqlx pings a returned connection in the background. That round trip belongs to this order.
async fn until_idle(pool: &PgPool) {
    while pool.num_idle() < pool.size() as usize {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
