//! The statement that makes the writes of a batch.
//!
//! Its text is the same for all writes that differ only in their values. Each parameter is an array with one
//! value for each write. In all fragments, `r.n` is the number of a write, and `t` is a row of the table.
//!
//! ```sql
//! with request (n) as (select unnest(fencegate.enter_batch($1, $2, $3))),  -- fences, tokens, keys
//!      changed as (update invoice t set paid = $4[r.n]::boolean
//!                    from request r,
//!                         lateral (select from invoice t where ... for no key update skip locked) free
//!                   where t.tenant = $5[r.n] and t.id = $6[r.n]::int
//!                  returning array[<the version of t>], r.n, true),
//!      written (texts, n, existed) as (table changed),
//!      stored as (insert into fencegate.idempotency_key ... select ... from written r)
//! select texts, n, existed from written where <the checks>
//! ```
//!
//! The triggers of a protected table accept a row of any fence whose token the batch has. So the statement
//! itself keeps each write to the rows of its own fence.

use crate::{
    model::{Condition, RowChange, RowKey, RowOperation, Transaction},
    rows::{
        Definitions,
        builder::{ColumnValue, ROW_VERSION, Scope, StatementBuilder},
        catalog::DefinitionChecks,
        returned_row,
        row_request::{RowRequest, meets_condition},
    },
    session::{
        idempotency::RequestKey,
        statement::{RequestRejection, all_of},
    },
};

/// One write, as its batch needs it.
pub(super) struct BatchedWrite {
    /// The statement. It returns `texts` as in [`returned_row`], `n` and `existed` for each write that it has
    /// made, or one row of nulls.
    pub(super) sql: String,
    pub(super) values: Vec<Option<String>>,
    pub(super) result_key: Option<RowKey>,
}

impl BatchedWrite {
    /// Returns `None` if the write must run alone.
    pub(super) fn new(
        definitions: &Definitions,
        transaction: &Transaction,
        operation: &RowOperation,
        key: Option<&RequestKey<'_>>,
    ) -> Option<Self> {
        let table = definitions.table(&operation.table);
        let token = transaction.whole_tokens.get(&operation.fence)?;
        let request = RowRequest::new(Scope::writable(table, &operation.fence).ok()?, operation).ok()?;
        let is_simple = transaction.tokens.len() == 1 && !transaction.returns_rows;
        if !is_simple
            || !table.allows_batches
            || !table.is_plain_write(&operation.change)
            || needs_own_checks(&request)
        {
            return None;
        }
        let mut sql = StatementBuilder::with_elements(request.scope);
        let fences = sql.parameters.array_of(Some(operation.fence.to_string()));
        let tokens = sql.parameters.array_of(Some(token.expose()));
        let keys = sql.parameters.array_of(key.map(RequestKey::scope_in_hex));
        let (mut steps, mut results, mut checks) = (String::new(), Vec::new(), Vec::new());
        if let Some(change) = change(&request, &mut sql, operation.condition) {
            steps += &format!("changed as ({change}),");
            results.push("table changed".to_owned());
        }
        if let Some((insert, result)) = insert(&request, &mut sql, operation.condition) {
            steps += &insert;
            results.push(result);
            checks.push("(select count(*) from inserted) = (select count(*) from missing)");
        }
        if results.is_empty() {
            return None;
        }
        let results = results.join(" union all ");
        let stored = key.map_or(String::new(), |key| {
            let response = returned_row::response(&mut sql.parameters, &request, "r.existed");
            format!(
                ", stored as ({} from written r)",
                key.insert(&mut sql.parameters, response)
            )
        });
        checks.push("(select count(*) = count(distinct n) and count(*) = count(texts) from written)");
        let is_complete = RequestRejection::Incomplete.unless(&all_of(checks), "");
        let DefinitionChecks {
            before_write,
            after_write,
        } = table.sql.checks(true);
        let types = sql.require_cached_types();
        // The `case` orders the steps: the fences are entered before the table's statement triggers fire. The
        // condition on `n` is always true, but makes the planner expect one write, so that it looks up each
        // row.
        let statement = sql.finish(format_args!(
            "with request (n) as materialized (
                 select n from pg_catalog.unnest((select fencegate.enter_batch({fences}, {tokens}, {keys}))) n
                  where (n > 0)::int = 1),
             {steps} written (texts, n, existed) as ({results}) {stored}
             select texts, n, existed from (select) one left join written on true
              where (select case when not ({before_write} and {types}) then false
                                 when (select count(*) from request) = 0 then false
                                 when {is_complete} then {after_write} end)"
        ));
        let (sql, values) = statement.into_texts();
        Some(Self {
            sql,
            values,
            result_key: request.result_key,
        })
    }
}

/// Returns whether only the statement of a single write can check this one.
fn needs_own_checks(request: &RowRequest<'_>) -> bool {
    let table = request.scope.table;
    !request.respelled.is_empty()
        || request.values.iter().any(|value| request.is_computed(value))
        || table
            .fence_column()
            .is_some_and(|name| table.columns[name].is_generated)
        // Postgres checks a foreign key after the statement, by when another tenant's write may have taken
        // the old value, and with it the referring rows.
        || table.may_change_referenced_column(request.change)
}

/// Returns the update or the delete of the rows that exist, if the writes can have one. It leaves out the
/// rows that others have locked, so that one tenant's lock holds up no other tenant.
fn change<'a>(
    request: &RowRequest<'a>,
    sql: &mut StatementBuilder<'a>,
    condition: Condition,
) -> Option<String> {
    let table = &request.scope.table.identifier;
    let (command, lock) = match request.change {
        _ if condition == Condition::Absent => return None,
        RowChange::Insert(_) => return None,
        // The lock needs the privilege to update.
        RowChange::Delete(_) if !request.scope.table.may_update => return None,
        RowChange::Delete(_) => (format!("delete from {table} t using"), "update"),
        RowChange::Put(..) | RowChange::Patch(..) => {
            let values = Vec::from_iter(&request.values);
            let assignments = request.assignments(sql, &values, matches!(request.change, RowChange::Put(..)));
            if assignments.is_empty() {
                return None;
            }
            (
                format!("update {table} t set {} from", assignments.join(", ")),
                "no key update",
            )
        }
    };
    let is_own = sql.is_own();
    let is_row = all_of([&is_own, &sql.has_key(&request.key)]);
    let holds = meets_condition(sql, condition);
    Some(format!(
        "{command} request r, lateral (select from {table} t where {is_row} for {lock} skip locked) free
          where {is_row} and {holds}
         returning case when {is_own} then array[{ROW_VERSION}::text, null] end, r.n, true"
    ))
}

/// Returns the steps that insert the missing rows, and the query for their results, if the writes can insert.
fn insert<'a>(
    request: &RowRequest<'a>,
    sql: &mut StatementBuilder<'a>,
    condition: Condition,
) -> Option<(String, String)> {
    let table = request.scope.table;
    let name = &table.identifier;
    let is_put = matches!(request.change, RowChange::Put(..)) && condition.holds(None);
    // Postgres would reject the statement even if all rows exist.
    let is_always_identity = |part: &ColumnValue<'_>| table.columns[part.name].is_always_identity;
    let may_put = is_put && table.may_insert && !request.key.iter().any(is_always_identity);
    if !may_put && !matches!(request.change, RowChange::Insert(_)) {
        return None;
    }
    // A column may have rounded the key of a put.
    let is_row = all_of([sql.is_own(), sql.has_key(&request.key)]);
    let (is_missing, key_texts) = if is_put {
        (
            format!("not exists (select from {name} t where {is_row} offset 0)"),
            String::new(),
        )
    } else {
        ("true".to_owned(), format!(", {}", table.sql.key_texts))
    };
    let values = request.key.iter().chain(&request.fence).chain(&request.values);
    let (columns, values): (Vec<_>, Vec<_>) = values
        .map(|value| (sql.identifier(value.name), sql.value(value)))
        .unzip();
    let columns = if columns.is_empty() {
        String::new()
    } else {
        format!("({})", columns.join(", "))
    };
    let fence = table.fence_column().filter(|name| !table.is_in_key(name));
    let checked = Vec::from_iter(
        table
            .key
            .iter()
            .map(String::as_str)
            .chain(fence)
            .map(|name| sql.identifier(name)),
    );
    let list = |item: fn(usize, &str) -> String| {
        let items = checked
            .iter()
            .enumerate()
            .map(|(index, column)| item(index, column));
        Vec::from_iter(items).join(", ")
    };
    let returned = list(|index, column| format!("t.{column} as k{index}"));
    let stored = list(|index, column| format!("i.k{index} as {column}"));
    // `returning` cannot show the number of a write, but has the rows in the order of their source.
    let steps = format!(
        "missing as materialized (select n from request r where {is_missing}),
         inserted as (insert into {name} as t {columns} select {} from missing r
                      returning array[{ROW_VERSION}::text, null{key_texts}] as texts, {returned}),",
        values.join(", ")
    );
    let result = format!(
        "select (select i.texts from (select {stored}) t where {is_row}), r.n, false
           from (select *, (array(table missing))[row_number() over ()] as n from inserted) i,
                lateral (select i.n) r"
    );
    Some((steps, result))
}
