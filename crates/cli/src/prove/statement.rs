//! A statement that writes, and how `prove` recognizes it when it runs again with other values.

use std::{collections::HashSet, sync::Arc};

use serde::Deserialize;
use sqlparser::{
    dialect::PostgreSqlDialect,
    keywords::Keyword,
    tokenizer::{Token, Tokenizer},
};

/// A statement of at least this many bytes may be truncated. `triggers.sql` keeps this many characters, and
/// `pg_stat_activity` a few more bytes.
const TRUNCATED_LENGTH: usize = 1000;

/// A statement that writes to a table.
#[derive(Clone, Deserialize)]
pub struct WriteStatement {
    pub session: i32,
    pub table: String,
    pub statement: String,
    /// The names of the database's columns, in lower case.
    #[serde(skip)]
    pub known_columns: Arc<HashSet<String>>,
}

impl WriteStatement {
    /// Returns whether two statements write to the same table, and have the same keywords, names and
    /// comparisons. Literals, arithmetic and the digits in generated names may differ. Either statement may
    /// have been truncated.
    pub fn is_like(&self, other: &Self) -> bool {
        self.table == other.table && (self.matches(other) || other.matches(self))
    }

    pub fn is_insert(&self) -> bool {
        self.shape().first().is_some_and(|word| word == "insert")
    }

    fn shape(&self) -> Vec<String> {
        shape(&self.statement, &self.known_columns)
    }

    fn matches(&self, whole: &Self) -> bool {
        let own = self.shape();
        let theirs = whole.shape();
        // The last word of a truncated statement may be incomplete.
        let is_prefix = own
            .split_last()
            .is_some_and(|(_, start)| theirs.starts_with(start));
        own == theirs || self.statement.len() >= TRUNCATED_LENGTH && is_prefix
    }
}

impl std::fmt::Display for WriteStatement {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words: Vec<_> = self.statement.split_whitespace().collect();
        write!(formatter, "{}: {:.200}", self.table, words.join(" "))
    }
}

/// Returns the keywords, names and comparisons of a statement. Only the name of a column keeps its digits,
/// because those of aliases, cursors and temporary tables may be generated.
fn shape(statement: &str, columns: &HashSet<String>) -> Vec<String> {
    let mut tokens = Vec::new();
    // A truncated statement may end inside a string. The tokens before that error remain.
    let _ = Tokenizer::new(&PostgreSqlDialect {}, statement).tokenize_with_location_into_buf(&mut tokens);
    let mut words: Vec<String> = Vec::new();
    for token in tokens {
        match token.token {
            Token::Word(word) if !matches!(word.keyword, Keyword::TRUE | Keyword::FALSE | Keyword::NULL) => {
                let mut name = word.value.to_lowercase();
                if !columns.contains(&name) {
                    name.retain(|character| !character.is_numeric());
                }
                words.push(name);
            }
            operator if is_comparison(&operator) => words.push(operator.to_string()),
            Token::DollarQuotedString(code)
                if words.last().is_some_and(|word| word == "do" || word == "plpgsql") =>
            {
                words.extend(shape(&code.value, columns));
            }
            _ => {}
        }
    }
    words
}

fn is_comparison(token: &Token) -> bool {
    const COMPARISONS: [&str; 13] = [
        "=", "<>", "<", "<=", ">", ">=", "~", "~*", "!~", "!~*", "@>", "<@", "&&",
    ];
    COMPARISONS.contains(&token.to_string().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn are_alike(one: &str, other: &str) -> bool {
        let [one, other] = [one, other].map(|text| WriteStatement {
            session: 1,
            table: "t".into(),
            statement: text.into(),
            known_columns: Arc::new(["bin1".into(), "bin2".into()].into()),
        });
        one.is_like(&other)
    }

    #[test]
    fn only_literals_and_comments_may_differ() {
        assert!(are_alike(
            "/* it's */ update t set n = $$a$$",
            "UPDATE t SET n = null -- b"
        ));
        assert!(!are_alike(
            "/* it's */ update t set n = 1",
            "/* it's */ update t set m = 1"
        ));
        assert!(!are_alike(
            "do $$ begin call a(); end $$",
            "do $$ begin call b(); end $$"
        ));
    }

    #[test]
    fn comparisons_and_the_digits_of_columns_must_not_differ() {
        for (one, other) in [
            ("update t set bin1 = 7", "update t set bin2 = 7"),
            ("update t set n = bin1", "update t set n = \"bin2\""),
            (
                "insert into t (bin1) values (7)",
                "insert into t (BIN2) values (7)",
            ),
            ("delete from t where id = 1", "delete from t where id > 1"),
            ("delete from t where a @> $1", "delete from t where a <@ $1"),
        ] {
            assert!(!are_alike(one, other), "{one}");
        }
    }

    #[test]
    fn signs_and_generated_names_may_differ() {
        for (one, other) in [
            (
                "update t set n = 7 where a != '='",
                "update t set n = -7 where a <> '>'",
            ),
            (
                "update t set n = tmp_17.v17 from tmp_17 where v17 > 0",
                "update t set n = tmp_18.v18 from tmp_18 where v18 > 0",
            ),
        ] {
            assert!(are_alike(one, other), "{one}");
        }
    }

    #[test]
    fn statement_may_be_truncated_anywhere() {
        let whole = format!(
            "insert into t values {}(1) returning id",
            "(null, 'a b'), ".repeat(99)
        );
        for length in TRUNCATED_LENGTH..TRUNCATED_LENGTH + 20 {
            assert!(are_alike(&whole[..length], &whole), "{length}");
        }
    }
}
