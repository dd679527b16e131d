//! Tables that the operator has named: `invoice`, `invoice:fence=billing`, `account:fence-column=ledger`,
//! `unpaid:key=id:fence=billing`.

use std::str::FromStr;

use fencegate::{FenceName, internal::text};

use super::{FenceSource, RowError};

/// A table whose rows the gateway serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// Its name in requests: the operator's, without quotes.
    pub name: String,
    /// Its name as the operator wrote it.
    pub sql_name: String,
    /// The columns that identify a row, if it is a view or has no primary key. A table with such a key is
    /// served only for reading.
    pub key: Option<Vec<String>>,
    /// The fence that the operator has named. With `None`, the fence comes from the table's protection.
    pub fence: Option<TableFence>,
}

/// The fence that guards the rows of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableFence {
    /// One fence guards all rows.
    Fixed(FenceName),
    /// This column names the fence of each row.
    Column(FenceSource),
}

impl TableFence {
    /// Returns the prefix of a fence column, and `None` for a fixed fence.
    pub(crate) fn prefix(&self) -> Option<&str> {
        match self {
            Self::Fixed(_) => None,
            Self::Column(source) => Some(&source.prefix),
        }
    }
}

impl Table {
    /// The error of a store that has no tables of the user.
    pub(crate) fn needs_postgres(&self) -> RowError {
        self.unusable("--table needs Postgres. Give --store postgres://user@host/database")
    }

    /// The error for a table that cannot be served.
    pub(crate) fn unusable(&self, reason: &str) -> RowError {
        RowError::Unusable {
            name: format!("table {}", self.name),
            reason: reason.to_owned(),
        }
    }
}

impl FromStr for Table {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const SYNTAX: &str = "write TABLE, TABLE:fence=FENCE, TABLE:fence-column=COLUMN, \
                              TABLE:fence-column=COLUMN:fence-prefix=PREFIX or VIEW:key=COLUMN:fence=FENCE";
        let (sql_name, option) = split_name(text);
        // The key comes first, because the name of a fence may contain colons.
        let (key, option) = match option.strip_prefix(":key=") {
            Some(rest) => {
                let (names, option) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
                let names = names.split('/').map(|name| name.trim_matches('"').to_owned());
                (Some(names.collect()), option)
            }
            None => (None, option),
        };
        let fence = match option.split_once('=') {
            None if option.is_empty() => None,
            Some((":fence", fence)) => Some(TableFence::Fixed(
                fence.parse::<FenceName>().map_err(|error| error.to_string())?,
            )),
            Some((":fence-column" | ":fence_column", column)) if !column.is_empty() => {
                Some(TableFence::Column(column.parse()?))
            }
            _ => return Err(SYNTAX.into()),
        };
        let name = sql_name.replace('"', "");
        if name.is_empty() {
            return Err(SYNTAX.into());
        }
        Ok(Self {
            name,
            sql_name: sql_name.to_owned(),
            key,
            fence,
        })
    }
}

/// Splits the value of a flag into a name, which may be quoted, and the options that follow it.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let text = text::trim(text);
    let mut is_quoted = false;
    let option = text.match_indices(['"', ':', '=']).find(|(_, found)| {
        is_quoted ^= *found == "\"";
        !is_quoted && *found != "\""
    });
    text.split_at(option.map_or(text.len(), |(start, _)| start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_name_and_perhaps_a_fence() {
        let fixed = |fence: &str| Some(TableFence::Fixed(fence.parse().unwrap()));
        let prefixed = |name: &str, prefix: &str| {
            Some(TableFence::Column(FenceSource {
                name: name.into(),
                prefix: prefix.into(),
            }))
        };
        let column = |name| prefixed(name, "");
        for (text, name, fence) in [
            (" invoice\n", "invoice", None),
            (
                "shop.invoice:fence=bills:2026=a",
                "shop.invoice",
                fixed("bills:2026=a"),
            ),
            (r#""a:b=c":fence-column="Ledger""#, "a:b=c", column("Ledger")),
            ("account:fence_column=ledger", "account", column("ledger")),
            (
                r#"a:fence-column="Id":fence-prefix=b:c=:"#,
                "a",
                prefixed("Id", "b:c=:"),
            ),
            ("unpaid:key=a/b:fence=c:key=d", "unpaid", fixed("c:key=d")),
        ] {
            let table: Table = text.parse().unwrap();
            assert_eq!((table.name.as_str(), table.fence), (name, fence));
        }
        for text in [
            "",
            "a=billing",
            "a:billing",
            "a:fence=",
            "a:fence=b/c",
            "a:fence-column=",
            "a:fence-prefix=b:",
            "a:fence-column=b:fence-prefix=c/",
            ":fence=b",
        ] {
            assert!(text.parse::<Table>().is_err(), "{text}");
        }
    }
}
