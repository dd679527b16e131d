//! What an operator sees: the dashboard, the history, events, metrics and traces.

mod dashboard;
mod events;
mod history;
mod lost_protections;
mod metric_definitions;
mod metrics;
mod monitoring;
mod overview;
mod rejections;
mod stalled_log;
#[cfg(feature = "otel")]
mod traces;
