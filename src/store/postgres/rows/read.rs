//! Reads of one row, and lists of rows.

use async_trait::async_trait;
use sha2::{Digest, Sha256};
use sqlx::{Row, postgres::PgRow};

use super::{
    Definitions, Served,
    builder::{ColumnValue, ROW_JSON, Scope, StatementBuilder, at_most},
    failure,
};
use crate::{
    name::FenceName,
    store::{
        JsonRow, RowError, RowKey, RowPage, RowQuery, StoreError, Table, Version, Violation,
        postgres::{
            runner::Request,
            session::RequestSession,
            statement::{Statement, all_of},
        },
        rows::Predicate,
    },
};

/// SQLSTATEs of a filter that does not fit the type of its column: no such operator, and a type mismatch.
const UNSUITABLE_FILTER: [&str; 2] = ["42883", "42804"];

pub(in crate::store::postgres) struct ReadRequest<'a> {
    pub table: &'a Table,
    pub fence: &'a FenceName,
    pub key: &'a RowKey,
    pub max_length: usize,
}

#[async_trait]
impl Request for ReadRequest<'_> {
    type Output = Option<JsonRow>;

    const WRITES: bool = false;

    fn fence(&self) -> Option<&FenceName> {
        Some(self.fence)
    }

    fn served(&self) -> Vec<Served<'_>> {
        vec![Served::Table(self.table)]
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
    ) -> Result<Option<JsonRow>, StoreError> {
        let scope = Scope::new(definitions.table(self.table), self.fence)?;
        let key = scope.key(self.key)?;
        let mut sql = StatementBuilder::new(scope);
        let (table, json) = (&scope.table.identifier, at_most(self.max_length, ROW_JSON));
        let (is_own, has_key, types) = (sql.is_own(), sql.has_key(&key), sql.require_cached_types());
        let statement = sql.finish(format!(
            "select {json} from {table} t where (select {types}) and {is_own} and {has_key} limit 2"
        ));
        session.begin_if_pooled().await?;
        let rows = match session.fetch(statement.query()).await {
            Ok(rows) => rows,
            Err(error) => return Err(failure::explain(session, scope, key.iter().collect(), error).await),
        };
        match &rows[..] {
            [] => Ok(None),
            [row] => {
                let json: String = row.try_get(0)?;
                Ok(Some(JsonRow {
                    version: version(&json),
                    json,
                }))
            }
            _ => Err(ambiguous_key().into()),
        }
    }
}

/// Returns what `fencegate.row_version` does. The JSON is here already, so the server need not hash it.
fn version(json: &str) -> Version {
    let bytes = Sha256::digest(json).first_chunk().copied().unwrap_or_default();
    Version((i64::from_be_bytes(bytes) & i64::MAX).max(1))
}

/// The key of a view, or of a table with children, is not enforced.
fn ambiguous_key() -> RowError {
    RowError::Constraint(Violation::new(
        "several rows have the same key, or one has null in it",
    ))
}

pub(in crate::store::postgres) struct ListRequest<'a> {
    pub table: &'a Table,
    pub fence: &'a FenceName,
    pub query: &'a RowQuery,
    pub max_length: usize,
}

#[async_trait]
impl Request for ListRequest<'_> {
    type Output = RowPage;

    const WRITES: bool = false;

    fn fence(&self) -> Option<&FenceName> {
        Some(self.fence)
    }

    fn served(&self) -> Vec<Served<'_>> {
        vec![Served::Table(self.table)]
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
    ) -> Result<RowPage, StoreError> {
        let scope = Scope::new(definitions.table(self.table), self.fence)?;
        let (statement, values) = self.statement(scope)?;
        session.begin_if_pooled().await?;
        // Planned for these very values, because the best plan for a filter depends on them.
        let error = match session.fetch(statement.query().persistent(false)).await {
            Ok(rows) => return self.page(&rows),
            Err(error) => error,
        };
        let is_unsuitable = failure::sqlstate(&error).is_some_and(|code| UNSUITABLE_FILTER.contains(&code));
        Err(match failure::violation(&error).filter(|_| is_unsuitable) {
            Some(mut violation) => {
                violation.message = format!("a filter does not fit the type of its column: {violation}");
                RowError::Invalid(violation).into()
            }
            None => failure::explain(session, scope, values.iter().collect(), error).await,
        })
    }
}

impl ListRequest<'_> {
    /// Returns the statement, and the values in it. It selects one row more than the page has, and no JSON
    /// beyond the page's length.
    fn statement<'a>(&'a self, scope: Scope<'a>) -> Result<(Statement, Vec<ColumnValue<'a>>), RowError> {
        let mut sql = StatementBuilder::new(scope);
        let (mut conditions, mut values) = (vec![sql.is_own()], Vec::new());
        // Unlike the comparison of bytes, this one can use an index.
        if let Some(fence) = scope.fence_value() {
            conditions.push(sql.has_key(std::slice::from_ref(&fence)));
            values.push(fence);
        }
        for filter in &self.query.filters {
            let name = filter.column.as_str();
            let column = &scope.column(name)?.identifier;
            conditions.push(match &filter.predicate {
                Predicate::Is(what) => format!("t.{column} is {what}"),
                Predicate::Compare(operator, text) => {
                    let value = scope.text(name, text)?;
                    let cast = sql.value(&value);
                    values.push(value);
                    sql.compare(name, operator, &cast)
                }
                Predicate::In(texts) => {
                    for text in texts {
                        values.push(scope.text(name, text)?);
                    }
                    let list = sql.parameters.list(texts.iter().cloned().map(Some));
                    let item = sql.cast(name, "item");
                    sql.compare(
                        name,
                        "=",
                        &format!("any (select {item} from pg_catalog.unnest({list}) item)"),
                    )
                }
            });
        }
        if let Some(after) = &self.query.after {
            let after = scope.key(after)?;
            conditions.push(follows(&mut sql, &after));
            values.extend(after);
        }
        let json = match &self.query.columns {
            None => ROW_JSON.into(),
            Some(names) => {
                let columns = names
                    .iter()
                    .map(|name| Ok(format!("t.{}", scope.column(name)?.identifier)));
                let columns = columns.collect::<Result<Vec<_>, RowError>>()?.join(", ");
                format!("(select fencegate.row_json(selected.*) from (select {columns}) selected)")
            }
        };
        let order = scope
            .table
            .key
            .iter()
            .map(|name| format!("t.{}", sql.identifier(name)));
        let order = order.collect::<Vec<_>>().join(", ");
        let (table, key, types) = (
            &scope.table.identifier,
            sql.key_texts(),
            sql.require_cached_types(),
        );
        let (conditions, limit, max_length) = (all_of(conditions), self.query.limit + 1, self.max_length);
        let statement = sql.finish(format!(
            "select key, case when sum(octet_length(json) + 1) over (rows unbounded preceding) <= {max_length}
                              then json end as json
               from (select array[{key}] as key, {json} as json
                       from {table} t where (select {types}) and {conditions} order by {order} limit {limit}) page"
        ));
        Ok((statement, values))
    }

    fn page(&self, rows: &[PgRow]) -> Result<RowPage, StoreError> {
        let (mut objects, mut last, mut next) = (Vec::<&str>::new(), None, None);
        for row in rows {
            let key: Vec<Option<String>> = row.try_get("key")?;
            let key = key.into_iter().collect::<Option<_>>().map(RowKey);
            // The next page would miss such a row.
            if key.is_none() || key == last {
                return Err(ambiguous_key().into());
            }
            match row.try_get::<Option<&str>, _>("json")? {
                Some(json) if objects.len() < self.query.limit as usize => objects.push(json),
                _ => {
                    next = Some(last.ok_or(RowError::TooLong(self.max_length))?);
                    break;
                }
            }
            last = key;
        }
        let json = format!("[{}]", objects.join(","));
        Ok(RowPage { json, next })
    }
}

/// Returns the condition that the key of `t` comes after this one.
fn follows<'a>(sql: &mut StatementBuilder<'a>, key: &[ColumnValue<'a>]) -> String {
    // An index can begin its scan at a row value, but that has one operator for all columns.
    let greater = sql.operator(key[0].name, ">");
    if key.iter().all(|part| sql.operator(part.name, ">") == greater) {
        let parts = key
            .iter()
            .map(|part| (format!("t.{}", sql.identifier(part.name)), sql.value(part)));
        let (columns, values): (Vec<_>, Vec<_>) = parts.unzip();
        return format!("({}) {greater} ({})", columns.join(", "), values.join(", "));
    }
    let (name, value, rest) = (key[0].name, sql.value(&key[0]), follows(sql, &key[1..]));
    format!(
        "{} and ({} or {rest})",
        sql.compare(name, ">=", &value),
        sql.compare(name, ">", &value)
    )
}
