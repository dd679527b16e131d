//! What the read of one row and a list have in common: the token's check, and the commit.
//!
//! The statement that reads also checks the token. `fencegate.is_current` is stable, so it has the
//! statement's snapshot. A snapshot in which the token is current has all writes of older holders. The check
//! takes no lock that a takeover waits for.

use async_trait::async_trait;

use super::{
    Definitions,
    builder::{Scope, StatementBuilder},
    classify,
};
use crate::{
    model::{Reader, Served, StoreError, Table},
    session::{
        caller::Caller, request_session::RequestSession, runner::Request, statement::RequestRejection,
    },
};

/// The key of a row, or the query of a list.
#[async_trait]
pub(crate) trait Selection: Sync {
    type Rows: Send;

    /// Reads the rows, after [`ReadRequest::begin`].
    async fn read(
        &self,
        request: &ReadRequest<'_, Self>,
        session: &mut RequestSession,
    ) -> Result<Self::Rows, StoreError>;
}

pub(crate) struct ReadRequest<'a, S: ?Sized> {
    pub(crate) definitions: &'a Definitions,
    pub(crate) table: &'a Table,
    pub(crate) reader: Reader<'a>,
    pub(crate) selection: &'a S,
    pub(crate) max_length: usize,
}

impl<'a, S: Sync> ReadRequest<'a, S> {
    /// Returns for whom the read runs, unless it is plain.
    pub(crate) fn caller(&self) -> Option<Caller> {
        let Reader { client, fence, .. } = self.reader;
        let is_plain = self.definitions.table(self.table).has_plain_reads;
        (!is_plain).then(|| self.definitions.caller(client, fence, Served::Table(self.table)))
    }

    pub(super) fn scope(&self) -> Result<Scope<'a>, StoreError> {
        Ok(Scope::new(self.definitions.table(self.table), self.reader.fence)?)
    }

    /// Begins the read. Returns a condition that its statement must evaluate, even if no row matches. Returns
    /// `None` if there is no token, or if this function has already checked it.
    pub(super) async fn begin(
        &self,
        session: &mut RequestSession,
        sql: &mut StatementBuilder<'_>,
    ) -> Result<Option<String>, StoreError> {
        session.begin_if_needed().await?;
        let Some(token) = self.reader.token else {
            return Ok(None);
        };
        // The workers of Citus have no tokens, and snapshots of their own. So the check has to come first.
        if self.definitions.table(self.table).has_citus {
            Box::pin(session.check_token(self.reader.fence, &token)).await?;
            return Ok(None);
        }
        let fence = sql.text(Some(self.reader.fence.as_str()));
        let hash = sql.parameters.bytes(&token.hash);
        let is_current = format!("fencegate.is_current({fence}, {hash})");
        Ok(Some(RequestRejection::Token.unless(&is_current, "")))
    }
}

#[async_trait]
impl<S: Selection> Request for ReadRequest<'_, S> {
    type Output = S::Rows;

    const WRITES: bool = false;

    async fn attempt(&mut self, session: &mut RequestSession) -> Result<S::Rows, StoreError> {
        let result = self.selection.read(self, session).await;
        // A view may call a function that writes, so commit as psql would.
        if result.is_ok() && session.caller().is_some() {
            session.commit().await.map_err(classify)?;
        }
        // A holder that has lost its lease has to learn that first.
        if let Some(token) = self.reader.token
            && result.is_err()
            && Box::pin(session.restart()).await
        {
            Box::pin(session.check_token(self.reader.fence, &token)).await?;
        }
        result
    }
}
