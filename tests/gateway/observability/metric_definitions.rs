//! The table of metrics, and the files that use it.

use std::collections::BTreeSet;

use fencegate_gateway::http::{METRICS, Metric, MetricKind};
use regex::Regex;

#[test]
fn alert_rules_and_dashboard_use_existing_metrics() {
    let names: BTreeSet<_> = METRICS.iter().map(|metric| metric.name).collect();
    let used = Regex::new(r"fencegate_[a-z_]+").unwrap();
    for file in [
        include_str!("../../../deploy/prometheus/alerts.yml"),
        include_str!("../../../deploy/grafana/fencegate.json"),
    ] {
        assert!(used.is_match(file));
        for name in used.find_iter(file) {
            let name = name.as_str();
            let histogram = name.strip_suffix("_bucket").unwrap_or(name);
            assert!(names.contains(histogram), "there is no metric {name}");
        }
    }
}

#[test]
fn documentation_has_all_metrics() {
    let row = |metric: &Metric| {
        let kind = match metric.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram(_) => "histogram",
        };
        let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        format!(
            "| `{}` | {kind} | {} | {} |",
            metric.name,
            labels.join(", "),
            metric.help
        )
    };
    let rows: Vec<_> = METRICS.iter().map(row).collect();
    let page = include_str!("../../../docs/reference/metrics.md");
    let documented: Vec<_> = page
        .lines()
        .filter(|line| line.starts_with("| `fencegate_"))
        .collect();
    assert_eq!(
        documented,
        rows,
        "docs/reference/metrics.md needs these rows:\n{}\n",
        rows.join("\n")
    );
}
