//! The error that a caller gets if the pool cannot open a connection.

use std::{io::ErrorKind, sync::atomic::Ordering};

use futures::future::join_all;
use sqlx::postgres::PgConnectOptions;
use tokio::net::TcpStream;

use super::PrimaryPool;
use crate::database::{
    DatabaseError, SqlState,
    postgres::{primary_search::check_writable, server_group::ServerGroup, timeouts::within},
};

impl PrimaryPool {
    /// After a failed login, returns whether waiting may help: a server of the URL works by now, is starting
    /// or full, or accepts a connection and does not respond in time. Waiting does not help if each server is
    /// out of reach, or rejects this login.
    #[doc(hidden)]
    pub async fn is_worth_waiting_for(&self) -> bool {
        let servers = match self.several_servers() {
            Some(servers) => servers.connector.list.all(),
            None => vec![PgConnectOptions::clone(&self.pool.connect_options())],
        };
        let checks = servers.iter().map(async |server| {
            match within(self.connect_timeout(), check_writable(server)).await {
                Ok(_) => true,
                Err(sqlx::Error::Io(error)) if error.kind() == ErrorKind::TimedOut => {
                    self.is_listening(server).await
                }
                Err(error) => matches!(
                    SqlState::of(&error),
                    Some(SqlState::TooManyConnections | SqlState::CannotConnectNow)
                ),
            }
        });
        join_all(checks).await.contains(&true)
    }

    /// Tells a slow server from a firewall that drops the packets.
    async fn is_listening(&self, server: &PgConnectOptions) -> bool {
        if server.get_socket().is_some() || server.get_host().starts_with('/') {
            return true;
        }
        let host = server.get_host().trim_matches(['[', ']']);
        let connect = async { Ok(TcpStream::connect((host, server.get_port())).await?) };
        within(self.connect_timeout(), connect).await.is_ok()
    }

    /// Converts the error of a connection to one server.
    pub(super) fn connection_error(&self, error: sqlx::Error) -> DatabaseError {
        self.certificate_error(&error).unwrap_or_else(|| error.into())
    }

    /// Returns the error of a search that has found no primary in time.
    pub(super) fn search_error(&self, servers: &ServerGroup) -> DatabaseError {
        let search = &servers.search;
        let error = search
            .problems
            .lock()
            .values()
            .find_map(|error| self.certificate_error(error));
        error.unwrap_or_else(|| search.timeout_error())
    }

    /// Returns the error if a certificate or a key of ours has caused the failure.
    fn certificate_error(&self, error: &sqlx::Error) -> Option<DatabaseError> {
        let cause = self
            .servers
            .as_ref()?
            .connector
            .list
            .explain_certificate_error(error)?;
        // Files that have worked may be in the middle of a rotation, so a leader must keep retrying.
        Some(if self.has_logged_in.load(Ordering::Relaxed) {
            DatabaseError::Unavailable(cause)
        } else if matches!(error, sqlx::Error::Io(_)) {
            DatabaseError::CertificateFile(cause)
        } else {
            DatabaseError::Url(cause)
        })
    }
}
