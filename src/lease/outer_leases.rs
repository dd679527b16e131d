//! Leases of the `fencegate run` processes around this one.
//!
//! A run inside a run of the same fence would wait for itself. So each one passes its fences and tokens on,
//! in one variable: `fence/token/fence/token`. Names and tokens contain no slash. An inner run shares such a
//! lease, and so does `Locks`, but with a scheduled time they fail instead. Both check the token first, since
//! the same name may be another fence in another database.
//!
//! A shared lease cannot reserve its fence, so `once` may share it only if the outer run enforces at least
//! the same period. The token of a scheduled job is therefore followed by `/once/MILLISECONDS`. That is no
//! lease of a fence named `once`, because a number is not a token.

use std::time::Duration;

use super::LeaseKind;
use crate::types::{name::FenceName, token::Token};

/// The variable that `fencegate run` sets for its command.
pub const LEASES_VARIABLE: &str = "FENCEGATE_LEASES";

/// The period of a run with `--once-for`. Its scheduled time decides whether the job is due, so this is
/// longer than any period that `once` accepts.
const SCHEDULED_RUN_PERIOD: Duration = Duration::from_hours(366 * 24);

/// The leases, the innermost last.
#[derive(Debug, Clone, Default)]
pub struct OuterLeases(Vec<OuterLease>);

#[derive(Debug, Clone)]
pub(super) struct OuterLease {
    pub(super) fence: FenceName,
    pub(super) token: Token,
    /// The run starts its job at most once in this period. `None` unless it is a scheduled job.
    period: Option<Duration>,
}

impl OuterLease {
    /// Reads the lease at the start of these parts of the variable.
    fn parse(parts: &[&str]) -> Option<Self> {
        let ([fence, token], rest) = parts.split_first_chunk()?;
        let period = match rest {
            ["once", milliseconds, ..] => milliseconds.parse().ok().map(Duration::from_millis),
            _ => None,
        };
        Some(Self {
            fence: fence.parse().ok()?,
            token: token.parse().ok()?,
            period,
        })
    }

    /// Returns whether the run starts its job at most once in this period.
    pub(super) fn covers_period(&self, period: Duration) -> bool {
        self.period
            .is_some_and(|own| own.as_millis() >= period.as_millis())
    }

    fn expose(&self) -> String {
        let lease = format!("{}/{}", self.fence, self.token.expose());
        match self.period {
            Some(period) => format!("{lease}/once/{}", period.as_millis()),
            None => lease,
        }
    }
}

impl OuterLeases {
    /// Reads [`LEASES_VARIABLE`].
    pub fn from_environment() -> Self {
        Self::parse(&std::env::var(LEASES_VARIABLE).unwrap_or_default())
    }

    /// Leaves out invalid parts: the fence is then acquired as usual.
    fn parse(text: &str) -> Self {
        let parts: Vec<_> = text.split('/').collect();
        let starts = (0..parts.len()).step_by(2);
        Self(
            starts
                .filter_map(|start| OuterLease::parse(&parts[start..]))
                .collect(),
        )
    }

    fn innermost(&self, fence: &FenceName) -> Option<&OuterLease> {
        self.0.iter().rfind(|lease| lease.fence == *fence)
    }

    /// Returns the innermost token of a fence.
    pub fn token(&self, fence: &FenceName) -> Option<&Token> {
        self.innermost(fence).map(|lease| &lease.token)
    }

    /// Returns whether the innermost run of a fence starts its job at most once in this period.
    pub fn covers_period(&self, fence: &FenceName, period: Duration) -> bool {
        self.innermost(fence)
            .is_some_and(|lease| lease.covers_period(period))
    }

    /// Returns the leases, the innermost first.
    pub(super) fn innermost_first(self) -> impl Iterator<Item = OuterLease> {
        self.0.into_iter().rev()
    }

    /// Returns the tokens, the innermost last.
    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &Token> {
        self.0.iter().map(|lease| &lease.token)
    }

    /// Returns the names of the fences, with commas between them; an empty text without an outer run.
    pub fn fences(&self) -> String {
        let fences: Vec<_> = self.0.iter().map(|lease| lease.fence.as_str()).collect();
        fences.join(", ")
    }

    /// Adds the innermost lease.
    pub fn add(&mut self, fence: &FenceName, token: &Token, kind: LeaseKind) {
        let period = match kind {
            LeaseKind::OnceFor(_) => Some(SCHEDULED_RUN_PERIOD),
            kind => kind.reservation(),
        };
        self.0.push(OuterLease {
            fence: fence.clone(),
            token: token.clone(),
            period,
        });
    }

    /// Formats the value of [`LEASES_VARIABLE`].
    pub fn expose(&self) -> String {
        let leases = self.0.iter().map(OuterLease::expose);
        leases.collect::<Vec<_>>().join("/")
    }

    /// Formats all tokens as the value of the setting `fencegate.token`.
    pub fn expose_tokens(&self) -> String {
        let tokens: Vec<_> = self.tokens().map(Token::expose).collect();
        tokens.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u8) -> Token {
        format!("{number}-{:032x}", 7).parse().unwrap()
    }

    #[test]
    fn inner_run_finds_the_newest_token_of_a_fence() {
        let [a, b] = ["a b:ü", "b"].map(|name| name.parse::<FenceName>().unwrap());
        let mut leases = OuterLeases::default();
        for (fence, number) in [(&a, 1), (&b, 2), (&a, 3)] {
            leases.add(fence, &token(number), LeaseKind::Plain);
        }
        let parsed = OuterLeases::parse(&leases.expose());
        assert_eq!(parsed.token(&a), Some(&token(3)));
        assert_eq!(parsed.token(&b), Some(&token(2)));
        for malformed in ["", "/", "a", "a/1-1", "a/1-x/b", "//"] {
            assert!(OuterLeases::parse(malformed).0.is_empty(), "{malformed}");
        }
    }
}
