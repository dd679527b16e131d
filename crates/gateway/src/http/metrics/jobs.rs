//! The gauge of each monitored job's last success.
//!
//! The operator names the jobs. That bounds the number of series, keeps other fences' names out of the
//! metrics, and gives a series also to a job that has never run.

use std::{sync::Arc, time::Duration};

use metrics::{Key, Label, Recorder};
use time::OffsetDateTime;

use super::{METRIC_METADATA, definitions::JOB_LAST_SUCCESS};
use crate::http::Gateway;

const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Polls the database as long as the gateway runs, because most jobs do not pass through a gateway.
pub(in crate::http) async fn monitor(gateway: Arc<Gateway>) {
    let recorder = &gateway.telemetry.metrics.recorder;
    loop {
        for fence in &gateway.config.monitored_jobs {
            match gateway.read(gateway.locks.fences().last_success(fence)).await {
                Ok(age) => {
                    let seconds = age.map_or(0, |age| (OffsetDateTime::now_utc() - age).unix_timestamp());
                    let labels = vec![Label::new("fence", fence.to_string())];
                    let key = Key::from_parts(JOB_LAST_SUCCESS.name, labels);
                    recorder
                        .register_gauge(&key, &METRIC_METADATA)
                        .set(seconds as f64);
                }
                Err(error) => tracing::debug!(%fence, %error, "last success not read"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
