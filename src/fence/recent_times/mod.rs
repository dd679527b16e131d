//! What became of a job's latest scheduled times.

#[cfg(feature = "sqlite-base")]
mod inference;

#[cfg(feature = "sqlite-base")]
pub(super) use self::inference::read;

/// What became of a scheduled time. If it had several runs, the greatest value counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimeOutcome {
    /// No run is recorded.
    Missing,
    /// Its runs failed, expired, or were released by force.
    Failed,
    /// A run holds the fence.
    Running,
    /// A run has succeeded.
    Succeeded,
}

impl TimeOutcome {
    /// The name in responses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Failed => "failed",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Missing, Self::Failed, Self::Running, Self::Succeeded];
        all.into_iter().find(|outcome| outcome.as_str() == name)
    }
}
