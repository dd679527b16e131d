//! The success of a scheduled run, stored with the writes of its last transaction.

use fencegate::{FenceName, internal::database::SqlState};

use super::{RowWriter, classify};
use crate::model::{StoreError, WriteResult};

impl RowWriter<'_> {
    pub(crate) async fn complete(&mut self, fence: &FenceName) -> Result<WriteResult, StoreError> {
        self.enter().await.map_err(classify)?;
        let token = self.transaction.tokens.get(fence);
        let token = token.ok_or_else(|| StoreError::TokenMissing(fence.clone()))?;
        let query = sqlx::query("select fencegate.complete_run($1, $2)").persistent(false);
        let query = query.bind(fence.as_str()).bind(&token.hash[..]);
        match self.session.fetch(query).await {
            Ok(_) => Ok(WriteResult::new(None, false)),
            Err(error) if SqlState::NotInPrerequisiteState.matches(&error) => Err(StoreError::NotScheduled),
            Err(error) if SqlState::AlreadyCompleted.matches(&error) => Err(StoreError::AlreadyCompleted),
            Err(error) => Err(classify(error)),
        }
    }
}
