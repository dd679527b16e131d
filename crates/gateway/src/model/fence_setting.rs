//! The setting in which the user's policies expect the tenant: `app.tenant_id`.

use std::{fmt, str::FromStr, sync::Arc};

/// The name of a custom setting of Postgres. It needs no escapes between double quotes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceSetting(Arc<str>);

/// Postgres would cut a longer name in a `set` statement.
const MAX_LENGTH: usize = 63;

impl FromStr for FenceSetting {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_identifier = |part: &str| {
            part.starts_with(|first: char| first.is_alphabetic() || first == '_')
                && part
                    .chars()
                    .all(|next| next.is_alphanumeric() || "_$".contains(next))
        };
        match name.split_once('.') {
            Some((prefix, _)) if prefix.eq_ignore_ascii_case("fencegate") => {
                Err("the name must not begin with fencegate: use the setting that your policies read".into())
            }
            Some(_) if name.len() <= MAX_LENGTH && name.split('.').all(is_identifier) => {
                Ok(Self(name.into()))
            }
            _ => Err(format!(
                "the name must be that of a custom setting, with a dot and at most {MAX_LENGTH} bytes, such as \
                 app.tenant_id"
            )),
        }
    }
}

impl fmt::Display for FenceSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
