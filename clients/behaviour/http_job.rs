//! The program that `tests/run/http-client` asks for, with `TABLE`. `make test-http-client` runs it.

use std::{
    env,
    error::Error,
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, Lease, Nonce, Outcome,
    client::{Client, ClientError, WriteOptions},
};
use serde_json::json;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (fence, table) = (env::var("FENCE")?, env::var("TABLE")?);
    let ttl = Duration::from_secs_f64(env::var("TTL")?.parse()?);
    let mut builder = Client::builder(&env::var("FENCEGATE_GATEWAY")?);
    if let Ok(key) = env::var("FENCEGATE_API_KEY") {
        builder = builder.bearer_token(key);
    }
    let client = builder.build()?;
    let mut options = AcquireOptions {
        ttl,
        ..AcquireOptions::default()
    };
    let lease = if let Ok(time) = env::var("ONCE_FOR") {
        match client.acquire_once_for(&*fence, &*time, options.into()).await? {
            Ok(lease) => lease,
            Err(_skip) => return Ok(()),
        }
    } else {
        options.wait = Duration::from_secs(60);
        client.acquire_with(&*fence, options).await?
    };
    lease.run(insert_rows(&client, &lease, &table, 2 * ttl)).await??;
    Ok(lease.finish(Outcome::Succeeded).await?)
}

async fn insert_rows(
    client: &Client,
    lease: &Lease<Client>,
    table: &str,
    duration: Duration,
) -> Result<(), ClientError> {
    let table = client.table(lease.fence(), table);
    let (begun, mut step) = (Instant::now(), 0);
    while begun.elapsed() < duration {
        tokio::time::sleep(Duration::from_millis(500)).await;
        step += 1;
        let options = WriteOptions {
            idempotency_key: Some(Nonce::random().expose()),
            ..WriteOptions::default()
        };
        table
            .insert(lease.token(), &json!({"step": step}), &options)
            .await?;
    }
    Ok(())
}
