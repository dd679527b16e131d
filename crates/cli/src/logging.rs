//! Logs on standard error: text, and JSON for `serve` if there is no terminal.

use std::io::IsTerminal;

use tracing_subscriber::{
    EnvFilter, Layer, fmt, fmt::writer::BoxMakeWriter, layer::SubscriberExt, registry,
    util::SubscriberInitExt,
};

use crate::{error_output::ErrorOutput, opentelemetry, output::note, service_log::ServiceLog};

/// The default filter of `serve`. It silences sqlx's pool, which logs each failed attempt to connect.
/// fencegate logs the reason once.
pub const SERVICE_FILTER: &str = "info,sqlx=warn,sqlx_core::pool=off";

/// The default filter of the other commands. It silences rustls_platform_verifier, which repeats the error
/// message, and ZooKeeper's client, which logs dozens of attempts to connect during an election.
pub const COMMAND_FILTER: &str =
    "warn,sqlx=error,sqlx_core::pool=off,rustls_platform_verifier=off,zookeeper_client=error";

/// The default filter of commands that pass on the warnings of SQL functions.
pub const NOTICE_FILTER: &str =
    "warn,sqlx=error,sqlx::postgres::notice=warn,sqlx_core::pool=off,rustls_platform_verifier=off";

/// Default filter of the demo, which shows expired leases on purpose.
pub const DEMO_FILTER: &str = "off";

/// Starts logging with the filter in FENCEGATE_LOG or RUST_LOG, or else the default one. `serve` also exports
/// traces, if the environment names a collector, until the returned value is dropped.
pub fn start(default_filter: &str) -> Option<opentelemetry::TraceExport> {
    let variables = ["FENCEGATE_LOG", "RUST_LOG"];
    let variable = variables
        .iter()
        .find_map(|name| std::env::var(name).ok().filter(|filter| !filter.is_empty()));
    let mut filter =
        EnvFilter::try_new(variable.as_deref().unwrap_or(default_filter)).unwrap_or_else(|error| {
            note(&format!(
                "the log filter is invalid, so \"{default_filter}\" is used: {error}"
            ));
            EnvFilter::new(default_filter)
        });
    let is_service = default_filter == SERVICE_FILTER;
    let writer = if is_service {
        BoxMakeWriter::new(|| ServiceLog)
    } else {
        BoxMakeWriter::new(|| ErrorOutput)
    };
    // Reporting a write error on a closed standard error would panic.
    let log = fmt::layer().with_writer(writer).log_internal_errors(false);
    let is_terminal = std::io::stderr().is_terminal();
    let log = match (is_service, is_terminal) {
        (true, false) => log
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false)
            .boxed(),
        // Keep warnings short, because they appear among the output of a command.
        (false, _) if variable.is_none() => log
            .with_ansi(is_terminal)
            .without_time()
            .with_target(false)
            .compact()
            .boxed(),
        _ => log.with_ansi(is_terminal).compact().boxed(),
    };
    // reqwest logs the address of a proxy, with the end of a password that contains an `@`.
    filter = filter.add_directive("reqwest::connect=off".parse().expect("the directive is valid"));
    if is_service {
        // The text of a statement on a user's table has the keys of rows and the values of filters.
        filter = filter.add_directive("sqlx::query=off".parse().expect("the directive is valid"));
    }
    let is_traced = is_service && opentelemetry::is_configured();
    let (traces, problem) = match is_traced.then(opentelemetry::layer).transpose() {
        Ok(traces) => (traces, None),
        Err(error) => (None, Some(error)),
    };
    let (layer, export) = traces.unzip();
    if export.is_some() {
        // Use one filter for logs and traces. With a filter for each layer, sqlx's check whether it must log
        // would make each event more expensive.
        filter = filter.add_directive(opentelemetry::span_directive());
        // The HTTP client's debug lines have the collector's address, with its password.
        filter = filter.add_directive("hyper_util::client=off".parse().expect("the directive is valid"));
    }
    registry().with(filter).with(log).with(layer).init();
    if let Some(error) = problem {
        tracing::warn!(%error, "traces are not exported");
    }
    export
}
