//! The login with which a pool learns the time zone and the date style of its server.

use std::{error::Error, iter::successors};

use super::PrimaryPool;
use crate::database::{
    DatabaseError,
    postgres::sqlx_gaps::time_defaults::{self, TimeDefaults},
};

impl PrimaryPool {
    /// Returns the settings that psql would have with the pool's server and login. The inner error is the
    /// message of a login that has failed, although the pool's own logins work.
    #[doc(hidden)]
    pub async fn time_defaults(&self) -> Result<Result<TimeDefaults, String>, DatabaseError> {
        // This finds the primary, and how to log in there. Closing the connection makes room for the login,
        // in case the role is at its connection limit.
        let _ = self.connection().await?.close().await;
        let options = self.connect_options();
        let read = async {
            time_defaults::read(&options)
                .await
                .map_err(|error| describe(&*error))
        };
        let message = match tokio::time::timeout(self.connect_timeout(), read).await {
            Ok(Ok(defaults)) => return Ok(Ok(defaults)),
            Ok(Err(message)) => message,
            Err(_) => "the server did not respond in time".to_owned(),
        };
        match self.try_connection().await {
            Ok(()) => Ok(Err(message)),
            Err(error) => Err(self.connection_error(error)),
        }
    }
}

/// Returns the message of an error with its causes, where tokio-postgres keeps the server's message.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = successors(Some(error), |&error| error.source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}
