//! Version and settings of a Redis server, for `fencegate doctor`.

use std::collections::HashMap;

use redis::{RedisResult, cmd};
use time::OffsetDateTime;

use super::{connection::RedisConnection, connector::hello};
use crate::{
    lock::{Facts, RequestTimeout},
    runtime::clock::Moment,
};

/// Fields of `INFO` that `fencegate doctor` judges.
const INFO_FIELDS: [&str; 4] = ["aof_enabled", "maxmemory", "maxmemory_policy", "connected_slaves"];

/// Reads what the user may read: the usual rule `-@dangerous` forbids `INFO` and `CONFIG`.
pub(super) async fn read(connection: &RedisConnection) -> RedisResult<Facts> {
    let redis = &mut connection.open(RequestTimeout::DEFAULT).await?.client.clone();
    let mut hello = hello(redis).await?;
    let mut facts = Facts {
        version: hello.remove("version"),
        ..Facts::default()
    };
    for field in ["server", "mode", "role"] {
        facts
            .settings
            .extend(hello.remove(field).map(|value| (field, value)));
    }
    let info: String = cmd("INFO").query_async(redis).await.unwrap_or_default();
    for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
        if let Some(field) = INFO_FIELDS.into_iter().find(|field| *field == name) {
            facts.settings.insert(field, value.to_owned());
        }
    }
    let sent = Moment::now();
    if let Ok((seconds, micros)) = cmd("TIME").query_async::<(i64, i64)>(redis).await
        && let Ok(clock) = OffsetDateTime::from_unix_timestamp(seconds)
    {
        facts.clock = Some((clock + time::Duration::microseconds(micros), sent.elapsed()));
    }
    let config = cmd("CONFIG").arg("GET").arg("appendfsync").clone();
    let mut config: HashMap<String, String> = config.query_async(redis).await.unwrap_or_default();
    if let Some(value) = config.remove("appendfsync") {
        facts.settings.insert("appendfsync", value);
    }
    Ok(facts)
}
