//! Lists of rows.

use async_trait::async_trait;
use sqlx::{Row, postgres::PgRow};

use super::{
    Definitions,
    builder::{ColumnValue, HAS_JSON_SETTINGS, Scope, StatementBuilder},
    failure,
    read::ambiguous_key,
    sort_order::SortOrder,
    types::Shape,
};
use crate::{
    database::SqlState,
    name::FenceName,
    store::{
        RowError, RowPage, RowQuery, Served, StoreError, Table,
        postgres::{
            runner::{Prepared, Request},
            session::RequestSession,
            statement::{Statement, all_of},
        },
        rows::{Filter, Predicate},
    },
};

/// SQLSTATEs of a filter that does not fit the type of its column: no such operator, and a type mismatch.
const UNSUITABLE_FILTER: [SqlState; 2] = [SqlState::UndefinedFunction, SqlState::DatatypeMismatch];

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
        _: Prepared<'_>,
    ) -> Result<RowPage, StoreError> {
        let scope = Scope::new(definitions.table(self.table), self.fence)?;
        let list = List::new(scope, self.query, self.max_length)?;
        session.begin_if_pooled().await?;
        let error = match list.fetch(session).await {
            Ok(rows) => return list.page(&rows),
            Err(error) => error,
        };
        let is_unsuitable = SqlState::of(&error).is_some_and(|code| UNSUITABLE_FILTER.contains(&code));
        Err(match failure::violation(&error).filter(|_| is_unsuitable) {
            Some(mut violation) => {
                let subject = if self.query.order.is_empty() {
                    "a filter"
                } else {
                    "a filter or the order"
                };
                violation.message = format!("{subject} does not fit the type of its column: {violation}");
                RowError::Invalid(violation).into()
            }
            None => {
                failure::explain(
                    session,
                    scope,
                    list.values.iter().chain(&list.after).collect(),
                    error,
                )
                .await
            }
        })
    }
}

/// A query, checked against the definition of its table.
struct List<'a> {
    scope: Scope<'a>,
    query: &'a RowQuery,
    max_length: usize,
    order: SortOrder<'a>,
    /// The position after which the page begins. It is empty for the first page.
    after: Vec<ColumnValue<'a>>,
    /// The values of the fence and the filters, among which the cause of an error is looked for.
    values: Vec<ColumnValue<'a>>,
}

impl<'a> List<'a> {
    fn new(scope: Scope<'a>, query: &'a RowQuery, max_length: usize) -> Result<Self, RowError> {
        let filtered = query.filters.iter().map(|filter| &filter.column);
        for name in filtered.chain(query.columns.iter().flatten()) {
            scope.column(name)?;
        }
        let mut values = Vec::from_iter(scope.fence_value());
        for filter in &query.filters {
            for text in filter.predicate.values() {
                values.push(scope.text(&filter.column, text)?);
            }
        }
        let order = SortOrder::new(scope, &query.order)?;
        let after = query
            .after
            .as_ref()
            .map_or(Ok(Vec::new()), |after| order.values(after))?;
        Ok(Self {
            scope,
            query,
            max_length,
            order,
            after,
            values,
        })
    }

    async fn fetch(&self, session: &mut RequestSession) -> Result<Vec<PgRow>, sqlx::Error> {
        let mut sql = StatementBuilder::new(self.scope);
        let mut conditions = Vec::new();
        for filter in &self.query.filters {
            let texts = self.exact_texts(session, filter).await?;
            conditions.push(condition(&mut sql, filter, &texts));
        }
        // Unlike the comparison of bytes, this one can use an index.
        if let Some(fence) = self.scope.fence_value() {
            conditions.push(sql.has_key(&[fence]));
        }
        // The best plan for a condition depends on its values.
        let is_reusable = conditions.is_empty();
        conditions.push(sql.is_own());
        if !self.after.is_empty() {
            conditions.push(self.order.follows(&mut sql, &self.after));
        }
        let statement = self.statement(sql, &all_of(conditions));
        session.fetch(statement.query().persistent(is_reusable)).await
    }

    /// Returns the values of a filter for use as constants. Postgres adds the offsets and units that a write of the
    /// same texts would assume.
    async fn exact_texts(
        &self,
        session: &mut RequestSession,
        filter: &'a Filter,
    ) -> Result<Vec<String>, sqlx::Error> {
        let texts = filter.predicate.values().to_vec();
        let types = &self.scope.table.types;
        let oid = self.scope.table.columns[&filter.column].type_oid;
        if texts.is_empty() || !types.has_time_zone(oid) && types.base(oid).shape != Shape::Interval {
            return Ok(texts);
        }
        let mut sql = StatementBuilder::new(self.scope);
        let list = sql.parameters.list(texts.into_iter().map(Some));
        let value = sql.cast(&filter.column, "item");
        let statement = sql.finish(format!(
            "select fencegate.key_text({value}) from pg_catalog.unnest({list}) item"
        ));
        let rows = session.fetch(statement.query()).await?;
        rows.iter().map(|row| row.try_get(0)).collect()
    }

    /// Returns a statement that selects the JSON and the position of one row more than the page has. Rows beyond
    /// the page's length have only their key.
    fn statement(&self, sql: StatementBuilder<'a>, conditions: &str) -> Statement {
        let table = self.scope.table;
        // The workers of Citus have settings of their own.
        let has_settings = if table.has_citus {
            "false".into()
        } else {
            format!("(select {HAS_JSON_SETTINGS})")
        };
        let mut json = format!(
            "case when {has_settings} then pg_catalog.to_json(t.*)::text else fencegate.row_json(t.*) end"
        );
        if let Some(names) = &self.query.columns {
            let columns: Vec<_> = names
                .iter()
                .map(|name| format!("t.{}", sql.identifier(name)))
                .collect();
            json = format!("(select {json} from (select {}) t)", columns.join(", "));
        }
        let mut texts = String::new();
        let mut position = String::new();
        let mut length = String::from("octet_length(json) + 1");
        for (index, name) in self.order.names().enumerate() {
            let column = sql.identifier(name);
            texts += &format!(
                ", case when {has_settings} then t.{column}::text else fencegate.key_text(t.{column}) end as p{index}"
            );
            if table.is_in_key(name) {
                position += &format!(", p{index}");
            } else {
                position += &format!(", case when fits then p{index} end");
                length += &format!(" + coalesce(octet_length(p{index}), 0)");
            }
        }
        let types = sql.require_cached_types();
        let order = self.order.clause(&sql);
        sql.finish(format!(
            "select case when fits then json end {position}
               from (select *, sum({length}) over (rows unbounded preceding) <= {max_length} as fits
                       from (select {json} as json {texts}
                               from (select * from {table} t where (select {types}) and {conditions}
                                      order by {order} limit {limit}) t offset 0) page) measured",
            table = table.identifier,
            limit = self.query.limit + 1,
            max_length = self.max_length,
        ))
    }

    fn page(&self, rows: &[PgRow]) -> Result<RowPage, StoreError> {
        let mut objects = Vec::<&str>::with_capacity(rows.len());
        let mut last = None;
        let mut next = None;
        for row in rows {
            let texts = (1..row.len()).map(|index| row.try_get_unchecked(index));
            let position = self.order.position(&texts.collect::<Result<Vec<_>, _>>()?);
            // The next page would miss such a row.
            if position.is_none() || position == last {
                return Err(ambiguous_key().into());
            }
            match row.try_get_unchecked(0)? {
                Some(json) if objects.len() < self.query.limit as usize => objects.push(json),
                _ => {
                    next = Some(last.ok_or(RowError::TooLong(self.max_length))?);
                    break;
                }
            }
            last = position;
        }
        let json = format!("[{}]", objects.join(","));
        Ok(RowPage { json, next })
    }
}

/// Returns the condition of a filter, with these texts as its values.
fn condition<'a>(sql: &mut StatementBuilder<'a>, filter: &'a Filter, texts: &[String]) -> String {
    let name = filter.column.as_str();
    let values: Vec<_> = texts.iter().map(|text| sql.constant(name, text)).collect();
    match filter.predicate {
        Predicate::Is(what) => format!("t.{} is {what}", sql.identifier(name)),
        Predicate::Compare(operator, _) => sql.compare(name, operator, &values[0]),
        Predicate::In(_) if values.is_empty() => "false".into(),
        // An array of arrays would be one array of their elements.
        Predicate::In(_) if matches!(sql.base_type(name).shape, Shape::Array(..) | Shape::Vector) => {
            sql.compare(name, "=", &format!("any (values ({}))", values.join("), (")))
        }
        Predicate::In(_) => sql.compare(name, "=", &format!("any (array[{}])", values.join(", "))),
    }
}
