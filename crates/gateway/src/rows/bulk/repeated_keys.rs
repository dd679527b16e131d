//! Finds the rows of an upsert that have the same key, because one statement can change a row only once.
//!
//! The gateway sees that two keys have the same text. Only Postgres knows whether different texts are the
//! same key, for example in `citext`, after rounding, or in a generated column.

use sqlx::Row;

use super::{Bulk, BulkError, source::RowSource};
use crate::rows::{RowWriter, builder::StatementBuilder, defaults};

impl<'a> RowWriter<'a> {
    /// Returns the indexes of those rows that must begin a new statement, in their order. It misses keys that
    /// a trigger or a default makes equal.
    pub(super) async fn find_repeated_keys(
        &mut self,
        bulk: &Bulk<'a>,
        indexes: &[usize],
    ) -> Result<Vec<usize>, BulkError> {
        let table = bulk.scope.table;
        let source = RowSource::new(bulk.scope, &bulk.operation.rows, indexes, bulk.fence_inputs());
        let mut source = source.await.map_err(BulkError::Value)?;
        let defaults = defaults::read(self.session, bulk.scope).await?;
        let mut sql = StatementBuilder::new(bulk.scope);
        let rows = source.query(&mut sql);
        // Each value gets the name, the precision and the collation of its column.
        let values = table.columns.iter().map(|(name, column)| {
            let value = match source.columns.get(&**name) {
                Some(given) => format!("s.c{}::{}", given.number, column.declared_type),
                None => "null".to_owned(),
            };
            format!(
                "coalesce({}, {value}) as {}",
                sql.null_of(name),
                column.identifier
            )
        });
        let values = Vec::from_iter(values).join(", ");
        let keys = bulk.target.columns.iter().map(|name| match defaults.get(name) {
            Some(generated) if table.columns[name].is_generated => generated.expression.as_str(),
            _ => sql.identifier(name),
        });
        let keys = Vec::from_iter(keys).join(", ");
        let names =
            Vec::from_iter((0..bulk.target.columns.len()).map(|index| format!("k{index}"))).join(", ");
        let statement = sql.finish(format!(
            "select n, previous
               from (select s.n, lag(s.n) over (partition by {names} order by s.n) as previous
                       from ({rows}) s, lateral (select {keys} from (select {values}) t) key ({names})
                      where pg_catalog.num_nulls({names}) = 0) numbered
              where previous is not null order by n"
        ));
        let mut starts = Vec::new();
        let mut first_of_statement = 1;
        for row in self
            .session
            .fetch(statement.into_query().persistent(false))
            .await?
        {
            let number: i64 = row.try_get("n")?;
            if row.try_get::<i64, _>("previous")? >= first_of_statement {
                first_of_statement = number;
                starts.push(indexes[number as usize - 1]);
            }
        }
        Ok(starts)
    }
}
