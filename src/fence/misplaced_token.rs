//! Tokens that a caller has sent for the wrong fence.

use std::fmt;

use super::Fences;
use crate::types::{name::FenceName, token::TokenDigest};

/// A token that was refused because it is the current token of another fence.
#[derive(Debug, Clone)]
pub struct MisplacedToken {
    /// The fence that the caller has named.
    fence: FenceName,
    number: i64,
    /// The fence that the token belongs to; `None` if the caller may not learn it.
    pub owner: Option<FenceName>,
}

impl MisplacedToken {
    /// Looks up which other fence a refused token belongs to. Returns `None` if there is none. Also returns
    /// `None` if the database cannot tell, because the refusal stands either way.
    pub async fn find(fences: &dyn Fences, fence: &FenceName, token: &TokenDigest) -> Option<Self> {
        let owner = fences.fence_of_token(token).await.ok()??;
        (owner != *fence).then(|| Self {
            fence: fence.clone(),
            number: token.number,
            owner: Some(owner),
        })
    }
}

impl fmt::Display for MisplacedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token {} belongs to another fence", self.number)?;
        if let Some(owner) = &self.owner {
            write!(f, ", \"{owner}\"")?;
        }
        write!(f, ": acquire {}, and use the token of that lease", self.fence)
    }
}
