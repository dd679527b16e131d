//! An owned copy of the application's query, so that the guard can read its SQL text and retry it.

use sqlx::{
    Execute, Postgres, SqlStr,
    error::BoxDynError,
    postgres::{PgArguments, PgStatement},
};

use super::statement::Commands;

#[derive(Clone)]
pub(super) struct GuardedQuery {
    pub(super) commands: Commands,
    pub(super) sql: SqlStr,
    prepared: Option<PgStatement>,
    arguments: Option<PgArguments>,
    is_persistent: bool,
}

impl GuardedQuery {
    pub(super) fn new<'q>(mut query: impl Execute<'q, Postgres>) -> sqlx::Result<Self> {
        let arguments = query.take_arguments().map_err(sqlx::Error::Encode)?;
        let (prepared, is_persistent) = (query.statement().cloned(), query.persistent());
        let sql = query.sql();
        Ok(Self {
            commands: Commands::of(sql.as_str()),
            sql,
            prepared,
            arguments,
            is_persistent,
        })
    }
}

impl Execute<'_, Postgres> for GuardedQuery {
    fn sql(self) -> SqlStr {
        self.sql
    }

    fn statement(&self) -> Option<&PgStatement> {
        self.prepared.as_ref()
    }

    fn take_arguments(&mut self) -> Result<Option<PgArguments>, BoxDynError> {
        Ok(self.arguments.take())
    }

    fn persistent(&self) -> bool {
        self.is_persistent
    }
}
