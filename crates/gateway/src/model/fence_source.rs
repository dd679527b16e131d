//! The column or argument from which a fence is made: `tenant_id`, or `tenant_id:fence-prefix=tenant:`.

use std::str::FromStr;

use fencegate::FenceName;

/// A column of a table, or an argument of a function. The prefix followed by its text is a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceSource {
    /// The name of the column or the argument.
    pub name: String,
    /// Empty if the text is the whole fence.
    pub prefix: String,
}

impl FromStr for FenceSource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, prefix) = text
            .split_once(":fence-prefix=")
            .or_else(|| text.split_once(":fence_prefix="))
            .unwrap_or((text, ""));
        if let Err(error) = format!("{prefix}0").parse::<FenceName>() {
            return Err(format!("no fence can begin with this fence-prefix: {error}"));
        }
        Ok(Self {
            name: name.trim_matches('"').to_owned(),
            prefix: prefix.to_owned(),
        })
    }
}
