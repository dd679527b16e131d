//! Leases of the `fencegate run` processes around this one.
//!
//! A run inside a run of the same fence would wait for itself. So each one passes its fences and tokens on,
//! in one variable: `fence/token/fence/token`. Names and tokens contain no slash. An inner run shares such a
//! lease, and so does `Locks`, but with a scheduled time they fail instead. Both check the token first, since
//! the same name may be another fence in another database.

use crate::types::{name::FenceName, token::Token};

/// The variable that `fencegate run` sets for its command.
pub const LEASES_VARIABLE: &str = "FENCEGATE_LEASES";

/// Fences with their tokens, the innermost last.
#[derive(Debug, Clone, Default)]
pub struct OuterLeases(Vec<(FenceName, Token)>);

impl OuterLeases {
    /// Reads [`LEASES_VARIABLE`].
    pub fn from_environment() -> Self {
        Self::parse(&std::env::var(LEASES_VARIABLE).unwrap_or_default())
    }

    /// Leaves out invalid parts: the fence is then acquired as usual.
    fn parse(text: &str) -> Self {
        let parts: Vec<_> = text.split('/').collect();
        let leases = parts.as_chunks().0.iter();
        Self(
            leases
                .filter_map(|[fence, token]| Some((fence.parse().ok()?, token.parse().ok()?)))
                .collect(),
        )
    }

    /// Returns the innermost token of a fence.
    pub fn token(&self, fence: &FenceName) -> Option<&Token> {
        self.0
            .iter()
            .rev()
            .find(|lease| lease.0 == *fence)
            .map(|lease| &lease.1)
    }

    /// Returns the leases, the innermost first.
    pub(super) fn innermost_first(self) -> impl Iterator<Item = (FenceName, Token)> {
        self.0.into_iter().rev()
    }

    /// Returns the tokens, the innermost last.
    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &Token> {
        self.0.iter().map(|(_, token)| token)
    }

    /// Returns the names of the fences, with commas between them; an empty text without an outer run.
    pub fn fences(&self) -> String {
        let fences: Vec<_> = self.0.iter().map(|lease| lease.0.as_str()).collect();
        fences.join(", ")
    }

    /// Adds the innermost lease.
    pub fn add(&mut self, fence: &FenceName, token: &Token) {
        self.0.push((fence.clone(), token.clone()));
    }

    /// Formats the value of [`LEASES_VARIABLE`].
    pub fn expose(&self) -> String {
        let leases = self
            .0
            .iter()
            .map(|(fence, token)| format!("{fence}/{}", token.expose()));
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
            leases.add(fence, &token(number));
        }
        let parsed = OuterLeases::parse(&leases.expose());
        assert_eq!(parsed.token(&a), Some(&token(3)));
        assert_eq!(parsed.token(&b), Some(&token(2)));
        for malformed in ["", "/", "a", "a/1-1", "a/1-x/b", "//"] {
            assert!(OuterLeases::parse(malformed).0.is_empty(), "{malformed}");
        }
    }
}
