//! A login at the pool's server with another driver than sqlx.

use std::{error::Error, iter::successors, sync::Arc};

use sqlx::{error::BoxDynError, postgres::PgConnectOptions};

use super::PrimaryPool;
use crate::database::DatabaseError;

impl PrimaryPool {
    /// Calls `log_in` with the options of the pool's own logins. The inner error is the message of a login
    /// that has failed, although the pool's own logins work.
    #[doc(hidden)]
    pub async fn with_other_driver<T, F: Future<Output = Result<T, BoxDynError>>>(
        &self,
        log_in: impl FnOnce(Arc<PgConnectOptions>) -> F,
    ) -> Result<Result<T, String>, DatabaseError> {
        // This finds the primary, and how to log in there. Closing the connection makes room for the login,
        // in case the role is at its connection limit.
        let _ = self.connection().await?.close().await;
        let login = log_in(self.connect_options());
        let message = match tokio::time::timeout(self.connect_timeout(), login).await {
            Ok(Ok(result)) => return Ok(Ok(result)),
            Ok(Err(error)) => describe(&*error),
            Err(_) => "the server did not respond in time".to_owned(),
        };
        match self.try_connection().await {
            Ok(()) => Ok(Err(message)),
            Err(error) => Err(self.connection_error(error)),
        }
    }
}

/// Returns the message of an error with its causes, where a driver may keep the server's message.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = successors(Some(error), |&error| error.source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}
