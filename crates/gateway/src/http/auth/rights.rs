//! Rights of a client on fences.

use std::collections::BTreeMap;

use fencegate::FenceName;
use serde::{Deserialize, Deserializer, de::Error};

/// A right on a fence. None of them includes another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Acquire, renew and release leases.
    Lease,
    /// Write records and rows, call functions, and use the numbers of external locks.
    Write,
    /// Read records, rows, the state of the fence, its history, its events and its rejections.
    Read,
    /// Release the leases of other clients by force. On all fences, it also shows the servers' errors, and
    /// lists rejections without naming a fence.
    Admin,
}

/// The most names and patterns in the rights of one client.
pub const MAX_PATTERNS: usize = 256;

impl Right {
    pub const ALL: [Self; 4] = [Self::Lease, Self::Write, Self::Read, Self::Admin];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lease => "lease",
            Self::Write => "write",
            Self::Read => "read",
            Self::Admin => "admin",
        }
    }
}

/// Fences that have a name or a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FencePattern {
    /// One fence.
    Name(FenceName),
    /// All fences with this prefix. The empty prefix stands for all fences.
    Prefix(Box<str>),
}

impl FencePattern {
    /// Parses `invoices:2026-11`, `invoices:*` or `*`.
    fn parse(text: &str) -> Result<Self, String> {
        let invalid = |reason: &dyn std::fmt::Display| {
            format!("{text:?} is not a fence pattern, such as invoices:2026-11, invoices:* or *: {reason}")
        };
        let (name, is_prefix) = text
            .strip_suffix('*')
            .map_or((text, false), |prefix| (prefix, true));
        if name.contains('*') {
            return Err(invalid(&"a star is only allowed at the end"));
        }
        if !is_prefix {
            return text.parse().map(Self::Name).map_err(|error| invalid(&error));
        }
        // A prefix that no name can have is a mistake.
        let longer = format!("{name}x").parse::<FenceName>();
        longer
            .map(|_| Self::Prefix(name.into()))
            .map_err(|error| invalid(&error))
    }

    fn matches(&self, fence: &FenceName) -> bool {
        match self {
            Self::Name(name) => name == fence,
            Self::Prefix(prefix) => fence.as_str().starts_with(&**prefix),
        }
    }

    /// The name, or the prefix.
    pub fn text(&self) -> &str {
        match self {
            Self::Name(name) => name.as_str(),
            Self::Prefix(prefix) => prefix,
        }
    }

    /// Returns the pattern of those fences that also have this prefix.
    fn restrict(&self, prefix: &str) -> Option<Self> {
        match self {
            _ if self.text().starts_with(prefix) => Some(self.clone()),
            Self::Prefix(own) if prefix.starts_with(&**own) => Some(Self::Prefix(prefix.into())),
            _ => None,
        }
    }
}

/// The rights of a client. They add up. The default is none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights(Vec<(FencePattern, Vec<Right>)>);

impl Rights {
    pub fn all() -> Self {
        Self(vec![(FencePattern::Prefix("".into()), Right::ALL.into())])
    }

    pub fn include(&self, right: Right, fence: &FenceName) -> bool {
        self.patterns(right).any(|pattern| pattern.matches(fence))
    }

    pub fn include_any_fence(&self, right: Right) -> bool {
        self.patterns(right).next().is_some()
    }

    pub fn include_all_fences(&self, right: Right) -> bool {
        self.patterns(right).any(|pattern| pattern.text().is_empty())
    }

    /// Returns patterns of the fences with this prefix that the client has a right on.
    pub fn fences(&self, right: Right, prefix: &str) -> Vec<FencePattern> {
        self.patterns(right)
            .filter_map(|pattern| pattern.restrict(prefix))
            .collect()
    }

    fn patterns(&self, right: Right) -> impl Iterator<Item = &FencePattern> {
        let entries = self.0.iter().filter(move |(_, rights)| rights.contains(&right));
        entries.map(|(pattern, _)| pattern)
    }
}

/// Parses `{"invoices:*": ["lease", "write"], "*": ["read"]}`.
impl<'de> Deserialize<'de> for Rights {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = BTreeMap::<String, Vec<Right>>::deserialize(deserializer)?;
        if entries.len() > MAX_PATTERNS {
            return Err(D::Error::custom(format!(
                "a client's rights may have at most {MAX_PATTERNS} patterns"
            )));
        }
        let entries = entries
            .into_iter()
            .map(|(pattern, rights)| Ok((FencePattern::parse(&pattern)?, rights)));
        entries
            .collect::<Result<_, String>>()
            .map(Self)
            .map_err(D::Error::custom)
    }
}
