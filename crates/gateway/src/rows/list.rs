//! Lists of rows.
//!
//! The fence and the values of the filters are constants in the statement, so that Postgres can use partial
//! indexes, and plans for the size of this tenant. Only the position and the token are parameters. A worker
//! that repeats its filter therefore repeats a statement, which the session keeps prepared if it has room.
//!
//! ```sql
//! with measured as (select json, <whether the page still has room for it> as fits
//!                     from (select to_json(t.*)::text as json
//!                             from (select * from invoice t where t.paid = 'false' and t.id > $1::int
//!                                    order by t.id limit 101) t) page)
//! select string_agg(json, ',') filter (where fits), <whether more rows follow>, ... from measured
//! ```

use async_trait::async_trait;
use fencegate::internal::database::SqlState;
use sqlx::{FromRow, Row, postgres::PgRow};

use super::{
    ReadRequest, Selection,
    builder::{ColumnValue, HAS_JSON_SETTINGS, Scope, StatementBuilder},
    failure,
    read::ambiguous_key,
    sort_order::{Ranges, SortOrder},
    types::Shape,
};
use crate::{
    model::{Filter, Predicate, RowError, RowPage, RowQuery, StoreError},
    session::{request_session::RequestSession, statement::all_of},
};

/// SQLSTATEs of a filter that does not fit the type of its column: no such operator, and a type mismatch.
const UNSUITABLE_FILTER: [SqlState; 2] = [SqlState::UndefinedFunction, SqlState::DatatypeMismatch];

/// Longer filters are not prepared. They seldom repeat.
const MAX_PREPARED_FILTER_LENGTH: usize = 2048;

/// The special inputs of dates and times whose meaning changes.
const RELATIVE_TIMES: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

#[async_trait]
impl Selection for RowQuery {
    type Rows = RowPage;

    async fn read(
        &self,
        request: &ReadRequest<'_, Self>,
        session: &mut RequestSession,
    ) -> Result<RowPage, StoreError> {
        let scope = request.scope()?;
        let list = List::new(scope, self, request.max_length)?;
        let mut sql = StatementBuilder::new(scope);
        let check = request.begin(session, &mut sql).await?;
        let error = match list.fetch(session, sql, check).await {
            Ok(rows) => return list.page(rows.first().ok_or(sqlx::Error::RowNotFound)?),
            Err(error) => error,
        };
        let is_unsuitable = SqlState::of(&error).is_some_and(|code| UNSUITABLE_FILTER.contains(&code));
        Err(match failure::violation(&error).filter(|_| is_unsuitable) {
            Some(mut violation) => {
                let subject = if self.order.is_empty() {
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
    /// The values of the filters, among which the cause of an error is looked for.
    values: Vec<ColumnValue<'a>>,
}

impl<'a> List<'a> {
    fn new(scope: Scope<'a>, query: &'a RowQuery, max_length: usize) -> Result<Self, RowError> {
        let filtered = query.filters.iter().map(|filter| &filter.column);
        for name in filtered.chain(query.columns.iter().flatten()) {
            scope.column(name)?;
        }
        let mut values = Vec::new();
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

    async fn fetch(
        &self,
        session: &mut RequestSession,
        mut sql: StatementBuilder<'a>,
        token_check: Option<String>,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let mut filters = Vec::from_iter(fence_filter(self.scope));
        for filter in &self.query.filters {
            filters.push(self.exact_filter(session, filter).await?);
        }
        let matches = all_of(filters.iter().map(|filter| condition(&mut sql, filter)));
        let ranges = if self.after.is_empty() {
            Ranges::whole_list()
        } else {
            self.order.rows_after(&mut sql, &self.after, &filters)
        };
        let may_be_prepared = ranges.has_fixed_plan
            && matches.len() <= MAX_PREPARED_FILTER_LENGTH
            && !self.query.filters.iter().any(may_name_present_time);
        let rows = self.select_rows(&sql, &matches, &ranges);
        let mut page = self.select_page(&sql, &rows);
        if let Some(check) = token_check {
            page = format!("select * from ({page}) page where (select {check})");
        }
        // Postgres reads a constant only when it prepares the statement. The comment makes a new statement
        // when the constant's meaning may have changed.
        let table = self.scope.table;
        page += &format!(" /* {} */", table.types.locale.constants_hash);
        let is_prepared = may_be_prepared && session.admit_list(&page, table.relations).await?;
        session
            .fetch(sql.finish(page).query().persistent(is_prepared))
            .await
    }

    /// Returns a filter whose values can be constants. Postgres adds the offsets and units that a write of
    /// the same texts would assume.
    async fn exact_filter(
        &self,
        session: &mut RequestSession,
        filter: &'a Filter,
    ) -> Result<Filter, sqlx::Error> {
        let mut exact = filter.clone();
        let texts = exact.predicate.values_mut();
        let types = &self.scope.table.types;
        let oid = self.scope.table.columns[&filter.column].type_oid;
        if texts.is_empty() || !types.has_time_zone(oid) && types.base(oid).shape != Shape::Interval {
            return Ok(exact);
        }
        let mut sql = StatementBuilder::new(self.scope);
        let list = sql.parameters.list(texts.iter().cloned().map(Some));
        let value = sql.cast(&filter.column, "item");
        let statement = sql.finish(format!(
            "select fencegate.key_text({value}) from pg_catalog.unnest({list}) item"
        ));
        for (text, row) in texts.iter_mut().zip(session.fetch(statement.query()).await?) {
            *text = row.try_get(0)?;
        }
        Ok(exact)
    }

    /// Returns a query for one row more than the page has.
    fn select_rows(&self, sql: &StatementBuilder<'a>, matches: &str, ranges: &Ranges) -> String {
        let table = &self.scope.table.identifier;
        let types = sql.require_cached_types();
        // The planner expects that few rows pass a comparison of bytes, and would rather sort them than use
        // the order of an index. It expects that nearly all pass `is not null`.
        let is_own = StatementBuilder::with_literals(self.scope).is_own();
        let is_own = format!("nullif({is_own}, false) is not null");
        let order = self.order.clause(sql);
        let limit = self.query.limit + 1;
        let select = |range: &String| {
            format!(
                "select * from {table} t where (select {types}) and {matches} and {is_own} and {range}
                  order by {order} limit {limit}"
            )
        };
        match &ranges.conditions[..] {
            [range] => select(range),
            // Postgres runs subqueries with a limit one after the other, and only until the page is full.
            ranges => {
                let queries: Vec<_> = ranges.iter().map(select).collect();
                format!("({}) limit {limit}", queries.join(") union all ("))
            }
        }
    }

    /// Returns a query that makes a page of these rows. Its one row has the JSON objects that fit, whether
    /// more rows follow, whether a key is ambiguous, and the position of the last object.
    ///
    /// Postgres computes a row of `measured` only when it is needed, so it stops at the first that does not
    /// fit.
    fn select_page(&self, sql: &StatementBuilder<'a>, rows: &str) -> String {
        let mut texts = String::new();
        let mut length = String::from("octet_length(json) + 1");
        let mut last_position = String::new();
        for (index, name) in self.order.names().enumerate() {
            texts += &format!(", {} as p{index}", self.column_text(sql, name));
            if !self.scope.table.is_in_key(name) {
                length += &format!(" + coalesce(octet_length(p{index}), 0)");
            }
            last_position +=
                &format!(", (array_agg(p{index}) filter (where fits))[count(*) filter (where fits)]");
        }
        format!(
            "with measured as materialized (
                 select *, row_number() over so_far as number, {is_ambiguous} as is_ambiguous,
                        row_number() over so_far <= {limit}
                        and sum({length}) over so_far <= {max_length} as fits
                   from (select {json} as json {texts} from ({rows}) t offset 0) page
                 window so_far as (rows unbounded preceding))
             select string_agg(json, ',') filter (where fits), bool_and(fits) is false,
                    bool_or(is_ambiguous) is true {last_position}
               from (select * from measured limit (select number from measured where not fits limit 1)) needed",
            is_ambiguous = self.is_ambiguous(),
            json = self.row_json(sql),
            limit = self.query.limit,
            max_length = self.max_length,
        )
    }

    /// Returns the condition that a row has a null in its key, or the position of the row before it. The next
    /// page would miss such a row.
    fn is_ambiguous(&self) -> String {
        let table = self.scope.table;
        if table.is_writable && !table.has_children {
            return "false".into();
        }
        let indexes = 0..self.order.names().len();
        let is_repeated =
            indexes.map(|index| format!("p{index} is not distinct from lag(p{index}) over so_far"));
        let mut condition = all_of(is_repeated);
        for (index, name) in self.order.names().enumerate() {
            if table.is_in_key(name) {
                condition += &format!(" or p{index} is null");
            }
        }
        condition
    }

    /// Returns the JSON of the selected columns of `t`.
    fn row_json(&self, sql: &StatementBuilder<'a>) -> String {
        let json = self.in_json_settings("pg_catalog.to_json(t.*)::text", "fencegate.row_json(t.*)");
        let Some(names) = &self.query.columns else {
            return json;
        };
        let columns = names.iter().map(|name| format!("t.{}", sql.identifier(name)));
        format!(
            "(select {json} from (select {}) t)",
            columns.collect::<Vec<_>>().join(", ")
        )
    }

    /// Returns the text of a column of `t`, as a path has it.
    fn column_text(&self, sql: &StatementBuilder<'a>, name: &str) -> String {
        let column = sql.identifier(name);
        let cast = format!("t.{column}::text");
        if sql.base_type(name).has_fixed_text() {
            return cast;
        }
        self.in_json_settings(&cast, &format!("fencegate.key_text(t.{column})"))
    }

    /// Chooses between an expression that relies on the session's settings, and a slower call that sets them.
    fn in_json_settings(&self, expression: &str, call: &str) -> String {
        // The workers of Citus have settings of their own.
        if self.scope.table.has_citus {
            return call.to_owned();
        }
        format!("case when (select {HAS_JSON_SETTINGS}) then {expression} else {call} end")
    }

    /// Reads the result of [`Self::select_page`].
    fn page(&self, row: &PgRow) -> Result<RowPage, StoreError> {
        let (objects, has_more, is_ambiguous): (Option<&str>, bool, bool) = FromRow::from_row(row)?;
        if is_ambiguous {
            return Err(ambiguous_key().into());
        }
        let mut next = None;
        if has_more {
            objects.ok_or(RowError::TooLong(self.max_length))?;
            let texts: Result<Vec<_>, _> = (3..row.len()).map(|index| row.try_get(index)).collect();
            next = Some(self.order.position(&texts?).ok_or_else(ambiguous_key)?);
        }
        let json = ["[", objects.unwrap_or_default(), "]"].concat();
        Ok(RowPage { json, next })
    }
}

/// Returns a filter for the rows of the fence. Unlike the comparison of bytes, it can use an index.
fn fence_filter(scope: Scope) -> Option<Filter> {
    Some(Filter {
        column: scope.table.fence_column()?.to_owned(),
        predicate: Predicate::Compare("=", scope.fence_text.to_owned()),
    })
}

/// Returns whether a value may be one such as `today`, which a prepared statement would keep for ever.
fn may_name_present_time(filter: &Filter) -> bool {
    let texts = filter.predicate.values().iter();
    let mut words = texts.flat_map(|text| text.split(|character: char| !character.is_ascii_alphabetic()));
    words.any(|word| RELATIVE_TIMES.iter().any(|time| word.eq_ignore_ascii_case(time)))
}

/// Returns the condition of a filter.
fn condition<'a>(sql: &mut StatementBuilder<'a>, filter: &'a Filter) -> String {
    let name = filter.column.as_str();
    let texts = filter.predicate.values().iter();
    let values: Vec<_> = texts.map(|text| sql.constant(name, text)).collect();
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
