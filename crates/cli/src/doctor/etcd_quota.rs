//! The quota of an etcd before version 3.6, which reports it only in its metrics.
//!
//! The metrics are not read over TLS, so `doctor` assumes the default quota there.

use std::time::Duration;

use fencegate::internal::lock::Server;

const QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes ";
const METRICS_TIMEOUT: Duration = Duration::from_secs(3);

/// Adds the quota to the settings of a server, if its metrics have one.
pub async fn add_from_metrics(server: &mut Server) {
    if let Ok(facts) = &mut server.facts
        && let Some(url) = facts.setting("metrics URL")
        && let Some(quota) = read_quota(url).await
    {
        facts.settings.insert("quota", quota.to_string());
    }
}

async fn read_quota(url: &str) -> Option<u64> {
    // reqwest needs a TLS provider even for plain HTTP. This fails if there is one already.
    fencegate::internal::net::tls_provider::install_ring();
    let http = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .tls_certs_only([])
        .timeout(METRICS_TIMEOUT);
    let response = http.build().ok()?.get(url).send().await.ok()?;
    let metrics = response.text().await.ok()?;
    let quota = metrics.lines().find_map(|line| line.strip_prefix(QUOTA_METRIC))?;
    Some(quota.parse::<f64>().ok()? as u64).filter(|quota| *quota > 0)
}
