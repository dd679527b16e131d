//! The Rust worker of turns.py, which describes its orders and answers.

use std::{collections::HashMap, env, error::Error, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use sqlx::{Connection, PgConnection};

const TTL: Duration = Duration::from_secs(30);

enum Lock {
    Fencegate(fencegate::Locks),
    Advisory(PgConnection),
}

impl Lock {
    async fn connect(kind: &str) -> Result<Self, Box<dyn Error>> {
        Ok(match kind {
            "advisory" => Self::Advisory(PgConnection::connect(&env::var("DATABASE_URL")?).await?),
            "pooled" => Self::Fencegate(fencegate::connect(&env::var("PGBOUNCER_URL")?, None).await?),
            _ => Self::Fencegate(fencegate::connect(&env::var("DATABASE_URL")?, None).await?),
        })
    }

    async fn around(&mut self, name: &str, work: impl FnOnce()) -> Result<(), Box<dyn Error>> {
        match self {
            Self::Fencegate(locks) => {
                let lease = locks.acquire(name, TTL).await?;
                work();
                lease.release().await?;
            }
            Self::Advisory(session) => {
                let call = |sql: &'static str| sqlx::query(sql).bind(name);
                call("select pg_advisory_lock(hashtext($1))")
                    .execute(&mut *session)
                    .await?;
                work();
                call("select pg_advisory_unlock(hashtext($1))")
                    .execute(session)
                    .await?;
            }
        }
        Ok(())
    }
}

fn now() -> f64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut locks = HashMap::new();
    // Not on this thread: the client's tasks go on between two orders.
    while let Some(order) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let order = order?;
        let [kind, end, hold] = order.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!("not an order: {order}").into());
        };
        let (end, hold) = (end.parse::<f64>()?, Duration::from_secs_f64(hold.parse()?));
        let mut lock = match locks.remove(kind) {
            Some(lock) => lock,
            None => Lock::connect(kind).await?,
        };
        let mut moments = Vec::new();
        while now() < end {
            let work = || {
                moments.push(now().to_string());
                std::thread::sleep(hold);
                moments.push(now().to_string());
            };
            lock.around(kind, work).await?;
        }
        locks.insert(kind.to_owned(), lock);
        println!("{}", moments.join(" "));
    }
    Ok(())
}
