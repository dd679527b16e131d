//! Finds the row that has caused the error of a bulk write, which Postgres does not report.
//!
//! A binary search finds the shortest prefix of the rows that fails with the same error. The caller always
//! gets the original error, because a prefix can also fail for other reasons, such as a reference to a later
//! row.
//!
//! Each attempt runs the deferred constraints and triggers at once. It is rolled back, but can use up
//! sequence values.

use fencegate::internal::database::SqlState;
use sqlx::AssertSqlSafe;

use super::{BEGIN_BULK, BEGIN_STATEMENT, Bulk, BulkError, in_row};
use crate::{
    model::StoreError,
    rows::{RowWriter, failure},
    session::statement::RequestRejection,
};

/// What happened when some of the rows were written again.
#[derive(PartialEq)]
enum Replay {
    Written,
    SameError,
    OtherError,
}

impl<'a> RowWriter<'a> {
    /// Like [`Self::explain`], for a failed commit, which has taken the savepoints along.
    pub(in crate::rows) async fn explain_commit(
        &mut self,
        bulk: &Bulk<'a>,
        error: sqlx::Error,
    ) -> StoreError {
        if self.session.is_usable() && self.session.begin("begin", &BEGIN_BULK).await.is_ok() {
            self.explain(bulk, error).await
        } else {
            failure::classify(error)
        }
    }

    /// Returns the error for the caller, with its row and column if they can be found.
    pub(super) async fn explain(&mut self, bulk: &Bulk<'a>, error: sqlx::Error) -> StoreError {
        let Some(index) = self.locate(bulk, &error).await else {
            return failure::classify(error);
        };
        let members = bulk.operation.rows.members(index);
        let values: Vec<_> = members
            .iter()
            .filter_map(|(name, json)| bulk.scope.value(name, json).ok())
            .collect();
        in_row(
            index,
            failure::explain(self.session, bulk.scope, values.iter().collect(), error).await,
        )
    }

    async fn locate(&mut self, bulk: &Bulk<'a>, error: &sqlx::Error) -> Option<usize> {
        let mut indexes: Vec<_> = (0..bulk.operation.rows.count()).collect();
        let may_be_of_row = match RequestRejection::of(error) {
            Some((rejection, _)) => !matches!(
                rejection,
                RequestRejection::Token | RequestRejection::AlteredTable | RequestRejection::TooLong
            ),
            None => failure::is_about_values(error),
        };
        // If the error also occurs without any rows, as a missing privilege does, no row has caused it.
        if !may_be_of_row || indexes.is_empty() || self.try_rows(bulk, &[], error).await? == Replay::SameError
        {
            return None;
        }
        // The first `passing` rows do not have the error, and the first `failing` rows have it.
        let mut passing = 0;
        let mut failing = indexes.len();
        let mut has_other_error = false;
        while failing - passing > 1 {
            let middle = usize::midpoint(passing, failing);
            match self.try_rows(bulk, &indexes[..middle], error).await? {
                Replay::SameError => failing = middle,
                replay => {
                    passing = middle;
                    has_other_error = replay == Replay::OtherError;
                }
            }
        }
        // Foreign keys are checked after the last row, so the other error may have hidden this one.
        if has_other_error && SqlState::ForeignKeyViolation.matches(error) {
            return None;
        }
        // No attempt has had the error yet, and perhaps none can.
        if failing == indexes.len() && self.try_rows(bulk, &indexes, error).await? != Replay::SameError {
            return None;
        }
        let index = indexes.remove(passing);
        // A trigger that sees all rows, such as one that checks a sum, may reject any subset of them. So only
        // blame this row if the write succeeds without it.
        if failure::is_raised(error) && bulk.scope.table.has_late_effects {
            return (self.try_rows(bulk, &indexes, error).await? == Replay::Written).then_some(index);
        }
        Some(index)
    }

    /// Rolls back, and writes only these rows. Returns `None` if the search cannot continue, for example
    /// after a cancel request.
    async fn try_rows(&mut self, bulk: &Bulk<'a>, indexes: &[usize], error: &sqlx::Error) -> Option<Replay> {
        self.roll_back_to(&format!("savepoint bulk; {BEGIN_STATEMENT}"))
            .await
            .ok()?;
        let first = bulk.next_source(indexes).await.ok()?;
        let write = async {
            self.write_rows(bulk, indexes, first).await?;
            let mut statements = vec!["set constraints all immediate".to_owned()];
            if let Some(reread) = bulk.reread(self.transaction) {
                let json = reread.json.iter().map(|query| reread.expression(query, &[]));
                statements.extend(json.map(|json| format!("select {json}")));
            }
            for statement in statements {
                let query = sqlx::query(AssertSqlSafe(statement)).persistent(false);
                self.session.fetch(query).await?;
            }
            Ok(())
        };
        match write.await {
            Ok(()) => Some(Replay::Written),
            Err(BulkError::Postgres(own)) if failure::is_same(&own, error) => Some(Replay::SameError),
            Err(BulkError::Postgres(own)) if failure::is_about_values(&own) => Some(Replay::OtherError),
            Err(_) => None,
        }
    }
}
