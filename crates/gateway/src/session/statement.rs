//! Statements whose text is built for a request. Names come from the catalog, and values are parameters or
//! escaped constants.

use std::fmt::{self, Write};

use fencegate::{DatabaseError, internal::database::postgres as database};
use sqlx::{AssertSqlSafe, postgres::PgDatabaseError};

use crate::model::{StoreError, Transaction};

/// The initial capacities of SQL strings. They fit the write of one row, so that the strings need not be
/// reallocated.
const USUAL_STATEMENT_LENGTH: usize = 3 * 1024;
const USUAL_CONDITION_LENGTH: usize = 256;

/// The parameters of a statement that is being built.
#[derive(Default)]
pub(crate) struct Parameters {
    values: Vec<Parameter>,
    style: ParameterStyle,
}

/// How the SQL refers to a value.
#[derive(Default, Clone, Copy, PartialEq)]
enum ParameterStyle {
    #[default]
    Placeholder,
    Literal,
    /// As the element `r.n` of an array, which has the value of each write of a batch.
    Element,
}

enum Parameter {
    Text(Option<String>),
    List(Vec<Option<String>>),
}

/// A statement and its parameters.
pub(crate) struct Statement {
    sql: String,
    parameters: Vec<Parameter>,
}

impl Parameters {
    /// Returns parameters that are written as literals, for SQL without placeholders, such as a statement
    /// that shares its round trip with others.
    pub(crate) fn literals() -> Self {
        Self {
            values: Vec::new(),
            style: ParameterStyle::Literal,
        }
    }

    /// Returns the parameters of one write of a batch.
    pub(crate) fn elements() -> Self {
        Self {
            values: Vec::new(),
            style: ParameterStyle::Element,
        }
    }

    /// Adds a `text` of one write, and returns the placeholder of its batch's whole array.
    pub(crate) fn array_of(&mut self, text: Option<String>) -> String {
        self.add(Parameter::Text(text))
    }

    /// Adds a `text`, and returns its placeholder.
    pub(crate) fn text(&mut self, text: impl Into<Option<String>>) -> String {
        match self.style {
            ParameterStyle::Placeholder => self.add(Parameter::Text(text.into())),
            ParameterStyle::Literal => literal(text.into().as_deref()),
            ParameterStyle::Element => self.array_of(text.into()) + "[r.n]",
        }
    }

    /// Adds a `bytea`, and returns its expression.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> String {
        format!("pg_catalog.decode({}, 'hex')", self.text(hex::encode(bytes)))
    }

    /// Adds a `text[]`, and returns its placeholder. A list is never written as a literal.
    pub(crate) fn list(&mut self, texts: impl IntoIterator<Item = Option<String>>) -> String {
        self.add(Parameter::List(texts.into_iter().collect()))
    }

    fn add(&mut self, parameter: Parameter) -> String {
        self.values.push(parameter);
        format!("${}", self.values.len())
    }

    pub(crate) fn finish(self, text: impl fmt::Display) -> Statement {
        let mut sql = String::with_capacity(USUAL_STATEMENT_LENGTH);
        write!(sql, "{text}").expect("the parts of a statement are strings");
        Statement {
            sql,
            parameters: self.values,
        }
    }
}

impl Statement {
    /// Returns the SQL, and the values of its parameters.
    pub(crate) fn into_texts(self) -> (String, Vec<Option<String>>) {
        let texts = self.parameters.into_iter().map(|parameter| match parameter {
            Parameter::Text(text) => text,
            Parameter::List(_) => unreachable!("the write of one row has no list"),
        });
        (self.sql, texts.collect())
    }

    /// Like [`Statement::query`], and frees the parameters, of which the query has a copy.
    pub(crate) fn into_query(self) -> database::PgQuery<'static> {
        bind(sqlx::query(AssertSqlSafe(self.sql)), &self.parameters)
    }

    pub(crate) fn query(&self) -> database::PgQuery<'static> {
        bind(sqlx::query(AssertSqlSafe(self.sql.as_str())), &self.parameters)
    }
}

fn bind(query: database::PgQuery<'static>, parameters: &[Parameter]) -> database::PgQuery<'static> {
    parameters.iter().fold(query, |query, parameter| match parameter {
        Parameter::Text(text) => query.bind(text),
        Parameter::List(texts) => query.bind(texts),
    })
}

/// Returns an SQL string constant. Unlike a parameter, its value is known to the planner. Quotes, backslashes
/// and control characters are written as hexadecimal escapes, so the text cannot inject SQL, whatever the
/// session's settings are.
pub(crate) fn constant(text: &str) -> String {
    let mut constant = String::from("E'");
    for character in text.chars() {
        if matches!(character, '\'' | '\\') || character.is_ascii_control() {
            constant += &format!(r"\x{:02x}", u32::from(character));
        } else {
            constant.push(character);
        }
    }
    constant + "'"
}

/// Returns a literal of type `text`, for statements that cannot have parameters.
pub(crate) fn literal(text: Option<&str>) -> String {
    text.map_or("null".into(), constant) + "::text"
}

/// Why a statement has rolled itself back with `fencegate.reject_request`. Some rejections carry a *subject*,
/// which is a list of texts for the error message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestRejection {
    /// A token may not write.
    Token,
    /// The table differs from its cached definition.
    AlteredTable,
    /// A trigger or a policy has skipped the write, or another writer has just changed the row.
    Skipped,
    /// The row would be under another fence.
    OtherFence,
    /// The body has another key than the path. The subject is the column.
    KeyInBody,
    /// The table would store another key than the path has. The subject is the names of the key's columns
    /// in one text, followed by the stored values.
    StoredKey,
    /// The value for a generated column is not the row's. The subject is the column.
    Generated,
    /// The result is too long. The subject is the limit.
    TooLong,
    /// A bulk write has not written all of its rows.
    Incomplete,
    /// The row to be patched does not exist.
    Absent,
    /// The row does not meet the request's condition. The subject is its version, if it exists.
    Unmet,
    /// Two rows of an upsert have the same key.
    RepeatedKey,
    /// A row of an upsert is new, and has a value for an identity column. The subject is the column.
    IdentityOfNewRow,
    /// A skipped row lacks a column from which its fence is generated. The subject is that column.
    MissingFenceInput,
    /// Another request has claimed the idempotency key, or has stored its answer.
    KeyInUse,
}

impl RequestRejection {
    const ALL: [Self; 15] = [
        Self::Token,
        Self::AlteredTable,
        Self::Skipped,
        Self::OtherFence,
        Self::KeyInBody,
        Self::StoredKey,
        Self::Generated,
        Self::TooLong,
        Self::Incomplete,
        Self::Absent,
        Self::Unmet,
        Self::RepeatedKey,
        Self::IdentityOfNewRow,
        Self::MissingFenceInput,
        Self::KeyInUse,
    ];

    fn sqlstate(self) -> impl fmt::Display {
        fmt::from_fn(move |f| write!(f, "ZR{:03}", self as u8 + 1))
    }

    /// Returns a condition that rejects the request. `subject` is a list of expressions of type `text`.
    pub(crate) fn raise(self, subject: &str) -> String {
        let code = self.sqlstate();
        format!("fencegate.reject_request('{code}', array[{subject}]::text[])")
    }

    /// Returns a condition that is true if `condition` is true, and otherwise rejects the request.
    pub(crate) fn unless(self, condition: &str, subject: &str) -> String {
        let raise = self.raise(subject);
        format!("case when {condition} then true else {raise} end")
    }

    /// Parses the rejection and its subject from an error. Returns `None` for other errors.
    pub(crate) fn of(error: &sqlx::Error) -> Option<(Self, Vec<String>)> {
        let error: &PgDatabaseError = error.as_database_error()?.try_downcast_ref()?;
        let rejection = Self::ALL
            .into_iter()
            .find(|rejection| rejection.sqlstate().to_string() == error.code())?;
        Some((
            rejection,
            serde_json::from_str(error.column().or(error.hint())?).ok()?,
        ))
    }
}

/// Returns a condition that enters the fences of a transaction, or rejects it. Triggers of protected tables
/// need the whole token. Records need only its digest.
///
/// Writes of rows must not call `admits` directly. The triggers call it under another `search_path`, and
/// Postgres plans a function's statements again whenever the path changes.
pub(crate) fn enter_fences(parameters: &mut Parameters, transaction: &Transaction) -> String {
    let conditions = transaction.tokens.iter().map(|(fence, digest)| {
        let name = parameters.text(fence.to_string());
        match transaction.whole_tokens.get(fence) {
            Some(token) => format!("fencegate.try_enter({name}, {})", parameters.text(token.expose())),
            None => format!("fencegate.admits({name}, {})", parameters.bytes(&digest.hash)),
        }
    });
    RequestRejection::Token.unless(&all_of(conditions), "")
}

/// Joins conditions with `and`. Returns `true` if there are none.
pub(crate) fn all_of(conditions: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut conditions = conditions.into_iter();
    let mut all = String::with_capacity(USUAL_CONDITION_LENGTH);
    all += conditions.next().as_ref().map_or("true", AsRef::as_ref);
    conditions.fold(all, |all, next| all + " and " + next.as_ref())
}

/// Converts an error that fencegate's own SQL has caused, and not the user's tables or functions.
pub(crate) fn classify_own(error: sqlx::Error) -> StoreError {
    match RequestRejection::of(&error) {
        // The caller then queries why the token was refused. If it finds no reason, the lease has just been
        // renewed, and a retry succeeds.
        Some((RequestRejection::Token, _)) => {
            DatabaseError::Conflict("a token was not admitted".into()).into()
        }
        // The caller then looks for the stored response. If there is none, the other request has been rolled
        // back, and a retry succeeds.
        Some((RequestRejection::KeyInUse, _)) => {
            DatabaseError::Conflict("the idempotency key was in use".into()).into()
        }
        _ => error.into(),
    }
}
