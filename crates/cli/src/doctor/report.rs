//! Findings of the doctor, and their output.

use std::{fmt, time::Duration};

use serde::Serialize;
use time::OffsetDateTime;

/// Clocks with a larger difference are not synchronised.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// Worth knowing.
    Note,
    /// Less availability, or less safety if something else fails.
    Warning,
    /// A server does not answer or does not work, or a gateway cannot start.
    Down,
    /// A server can lose acknowledged writes, or stale writers are not refused. Some faults that block all
    /// writes also have this severity, such as a standby in place of the primary.
    Unsafe,
}

#[derive(Debug, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// The heading in the report, which is usually a server with its address.
    pub server: String,
    pub finding: String,
    /// Why it matters.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub reason: String,
    /// What to do.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub remedy: String,
}

impl Finding {
    pub fn why(&mut self, reason: impl Into<String>) -> &mut Self {
        self.reason = reason.into();
        self
    }

    pub fn remedy(&mut self, remedy: impl Into<String>) {
        self.remedy = remedy.into();
    }
}

/// All findings, in the order in which the servers were checked.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    #[serde(skip)]
    server: String,
    pub findings: Vec<Finding>,
}

impl Report {
    /// Begins the findings of a server.
    pub fn server(&mut self, server: impl Into<String>) {
        self.server = server.into();
    }

    pub fn ok(&mut self, finding: impl Into<String>) {
        self.add(Severity::Ok, finding);
    }

    pub fn add(&mut self, severity: Severity, finding: impl Into<String>) -> &mut Finding {
        let last = self.findings.len();
        self.findings.push(Finding {
            severity,
            server: self.server.clone(),
            finding: finding.into(),
            reason: String::new(),
            remedy: String::new(),
        });
        &mut self.findings[last]
    }

    /// Compares a server's clock with that of this machine. `precision` is how far the answer may be off.
    pub fn clock(&mut self, server_time: OffsetDateTime, precision: Duration) {
        let difference =
            Duration::try_from((OffsetDateTime::now_utc() - server_time).abs()).unwrap_or_default();
        let difference = difference.saturating_sub(precision);
        if difference <= CLOCK_TOLERANCE {
            return self.ok("its clock agrees with this machine's");
        }
        let difference = humantime::format_duration(Duration::from_secs(difference.as_secs()));
        self.add(
            Severity::Warning,
            format!("its clock and this machine's differ by {difference}"),
        )
        .why(
            "tokens do not depend on clocks, but logs and JWTs do, and a clock that jumps ends leases early \
                or late",
        )
        .remedy("run a time service (chrony, systemd-timesyncd) on both");
    }

    pub fn worst(&self) -> Severity {
        self.findings
            .iter()
            .map(|finding| finding.severity)
            .max()
            .unwrap_or(Severity::Ok)
    }

    fn count(&self, severity: Severity) -> usize {
        self.findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count()
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warning => "WARNING",
            Self::Down => "DOWN",
            Self::Unsafe => "UNSAFE",
        })
    }
}

/// Prints a heading for each server, and reason and remedy below a finding.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut server = "";
        for finding in &self.findings {
            if finding.server != server {
                let gap = if server.is_empty() { "" } else { "\n" };
                server = &finding.server;
                writeln!(f, "{gap}{server}")?;
            }
            writeln!(f, "  {:<8} {}", finding.severity, finding.finding)?;
            for (heading, text) in [("why", &finding.reason), ("do", &finding.remedy)] {
                if !text.is_empty() {
                    writeln!(f, "           {heading:<4} {text}")?;
                }
            }
        }
        let problems = [Severity::Unsafe, Severity::Down, Severity::Warning];
        let counts = problems.map(|severity| (severity, self.count(severity)));
        let counts = counts.iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts
            .map(|(severity, count)| format!("{severity}: {count}"))
            .collect();
        if counts.is_empty() {
            write!(f, "\nNo problems found.")
        } else {
            write!(f, "\n{}", counts.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_difference_is_found_in_both_directions() {
        for (seconds, precision, severity) in [
            (0, 0, Severity::Ok),
            (3600, 0, Severity::Warning),
            (-3600, 0, Severity::Warning),
            (-3, 2, Severity::Ok),
        ] {
            let mut report = Report::default();
            let server_time = OffsetDateTime::now_utc() + time::Duration::seconds(seconds);
            report.clock(server_time, Duration::from_secs(precision));
            assert_eq!(report.worst(), severity, "{seconds}");
        }
    }
}
