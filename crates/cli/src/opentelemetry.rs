//! Traces of the gateway, exported over OTLP (HTTP, protobuf).
//!
//! `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` enables them.
//! docs/reference/metrics.md lists the other variables that apply. Those for compression, the protocol,
//! certificates and propagators are ignored.
//!
//! Requests never wait for the collector. The spans of a failed export are lost, and those that do not fit
//! into the queue are dropped without a warning.

use tracing_subscriber::filter::{Directive, LevelFilter};

pub use export::{TraceExport, layer};

const ENDPOINT_VARIABLES: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];

/// Returns whether the environment names a collector, and does not switch traces off.
pub fn is_configured() -> bool {
    let is_disabled = variable("OTEL_SDK_DISABLED").eq_ignore_ascii_case("true");
    let is_off = is_disabled || variable("OTEL_TRACES_EXPORTER").eq_ignore_ascii_case("none");
    !is_off && ENDPOINT_VARIABLES.iter().any(|name| !variable(name).is_empty())
}

/// Returns a variable of the OpenTelemetry specification, where an empty one counts as not set.
fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default().trim().to_owned()
}

/// Returns the directive that lets the library's spans pass the log filter, whatever the log level is.
pub fn span_directive() -> Directive {
    "fencegate::traces=debug"
        .parse()
        .unwrap_or_else(|_| LevelFilter::DEBUG.into())
}

#[cfg(feature = "otel")]
mod export {
    use std::time::{Duration, Instant};

    use opentelemetry::trace::TracerProvider;
    use opentelemetry_sdk::{
        Resource,
        error::OTelSdkResult,
        trace::{SdkTracerProvider, SpanData, SpanExporter},
    };
    use parking_lot::Mutex;
    use tracing::Subscriber;
    use tracing_subscriber::{Layer, registry::LookupSpan};

    use super::{ENDPOINT_VARIABLES, variable};

    /// The shortest time between two warnings. A busy gateway exports several batches a second.
    const WARNING_INTERVAL: Duration = Duration::from_secs(5 * 60);

    /// Sends the remaining spans when it is dropped, for up to five seconds.
    pub struct TraceExport(SdkTracerProvider);

    impl Drop for TraceExport {
        fn drop(&mut self) {
            if let Err(error) = self.0.shutdown() {
                tracing::warn!(%error, "the last traces were not exported");
            }
        }
    }

    /// An exporter that logs its failures. The SDK's feature `internal-logs` would log every failed batch,
    /// and the collector's URL at the level debug.
    #[derive(Debug)]
    struct LoggingExporter {
        exporter: opentelemetry_otlp::SpanExporter,
        failures: Mutex<FailureLog>,
    }

    impl SpanExporter for LoggingExporter {
        async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
            let spans = batch.len();
            let result = self.exporter.export(batch).await;
            match &result {
                Ok(()) => self.failures.lock().record_success(),
                Err(error) => self.failures.lock().record_failure(spans, &hide_endpoint(error)),
            }
            result
        }

        fn set_resource(&mut self, resource: &Resource) {
            self.exporter.set_resource(resource);
        }
    }

    /// Logs at most one warning in [`WARNING_INTERVAL`], and the first success after each warning.
    #[derive(Debug, Default)]
    struct FailureLog {
        warned_at: Option<Instant>,
        awaits_recovery: bool,
        /// The number of spans that were lost since the gateway started.
        lost_spans: usize,
    }

    impl FailureLog {
        fn record_failure(&mut self, spans: usize, error: &anyhow::Error) {
            self.lost_spans += spans;
            if self.warned_at.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
                return;
            }
            self.warned_at = Some(Instant::now());
            self.awaits_recovery = true;
            tracing::warn!(
                %error,
                lost_spans = self.lost_spans,
                "trace export failed: check the collector's address and headers, and that it accepts OTLP \
                 over HTTP"
            );
        }

        fn record_success(&mut self) {
            if std::mem::take(&mut self.awaits_recovery) {
                tracing::info!(lost_spans = self.lost_spans, "trace export works again");
            }
        }
    }

    /// The error for an invalid endpoint quotes its URL, which may contain a password.
    fn hide_endpoint(error: impl ToString) -> anyhow::Error {
        let urls = ENDPOINT_VARIABLES.map(variable);
        let urls = urls.iter().filter(|url| !url.is_empty());
        anyhow::Error::msg(urls.fold(error.to_string(), |text, url| text.replace(url, "URL")))
    }

    pub fn layer<S>() -> anyhow::Result<(impl Layer<S>, TraceExport)>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let exporters = variable("OTEL_TRACES_EXPORTER");
        if !exporters.is_empty() && !exporters.split(',').any(|exporter| exporter.trim() == "otlp") {
            anyhow::bail!("OTEL_TRACES_EXPORTER is {exporters}, and only otlp and none are supported");
        }
        // Fails if a TLS provider is installed already.
        fencegate::internal::net::tls_provider::install_ring();
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .build()
            .map_err(hide_endpoint)?;
        let exporter = LoggingExporter {
            exporter,
            failures: Mutex::default(),
        };
        let mut resource = Resource::builder();
        // Both variables can name the service.
        if variable("OTEL_SERVICE_NAME").is_empty()
            && !variable("OTEL_RESOURCE_ATTRIBUTES").contains("service.name=")
        {
            resource = resource.with_service_name("fencegate");
        }
        let provider = SdkTracerProvider::builder()
            .with_resource(resource.build())
            .with_batch_exporter(exporter)
            .build();
        let layer = tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("fencegate"))
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false);
        Ok((layer, TraceExport(provider)))
    }
}

#[cfg(not(feature = "otel"))]
mod export {
    pub use std::convert::Infallible as TraceExport;

    use tracing_subscriber::layer::Identity;

    pub fn layer() -> anyhow::Result<(Identity, TraceExport)> {
        anyhow::bail!("this program was built without the feature otel")
    }
}
