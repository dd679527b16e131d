//! The connection to one Redis server or cluster. It reconnects after a failure.
//!
//! All requests share the connection, so concurrent requests are pipelined.

use std::sync::Arc;

use redis::{ErrorKind, FromRedisValue, RedisError, RedisResult, ScriptInvocation, ServerErrorKind};

use super::{
    LOCK_SCRIPT, connector::Connector, release_waiters::ReleaseWaiters, server_connection::ServerConnection,
    url::RedisServer,
};
use crate::{
    lock::{
        RequestTimeout,
        certificates::{Certificates, with_certificate_problem},
        last_failure::LastFailure,
        shared_connection::{Connect, OpenConnection, SharedConnection},
        slow_servers::in_time,
    },
    net::server_url::UrlSource,
};

/// Connection to one Redis server or cluster.
pub(super) struct RedisConnection {
    pub(super) server: RedisServer,
    pub(super) source: UrlSource,
    pub(super) certificates: Option<Arc<Certificates>>,
    pub(super) waiters: ReleaseWaiters,
    pub(super) last_failure: LastFailure,
    shared: SharedConnection<Connector>,
}

/// One open connection, which does not reconnect. Its requests reach the server in the order in which they
/// are sent.
pub(super) type OpenRedis = OpenConnection<ServerConnection>;

impl RedisConnection {
    /// Does not connect yet.
    pub(super) fn new(
        server: RedisServer,
        source: UrlSource,
        certificates: Option<Arc<Certificates>>,
    ) -> Self {
        let waiters = ReleaseWaiters::default();
        let connector = Connector::new(&server, source.clone(), certificates.clone(), waiters.clone());
        Self {
            server,
            source,
            certificates,
            waiters,
            last_failure: LastFailure::default(),
            shared: SharedConnection::new(connector),
        }
    }

    /// Returns the open connection, or opens one.
    pub(super) async fn open(&self, timeout: RequestTimeout) -> RedisResult<Arc<OpenRedis>> {
        in_time(timeout, self.shared.open()).await?
    }

    /// Runs a script on `key`. The script must be safe to repeat. If the connection breaks or goes silent,
    /// for example because the server restarts, retries on a new connection.
    ///
    /// # Cancel safety
    /// If the future is dropped, the script may or may not run.
    pub(super) async fn run<T: FromRedisValue>(
        &self,
        key: &str,
        script: &ScriptInvocation<'_>,
        timeout: RequestTimeout,
    ) -> RedisResult<T> {
        let attempt = || async { self.run_once(&*self.shared.open().await?, key, script).await };
        let attempts = async {
            // Make three attempts, because the second may reach another server, which redirects the request.
            for _ in 0..2 {
                match attempt().await {
                    Err(error) if error.is_timeout() || self.is_temporary(&error) => {}
                    answer => return answer,
                }
            }
            attempt().await
        };
        in_time(timeout, attempts).await?
    }

    /// Runs a script on `key` once, without a timeout.
    ///
    /// # Cancel safety
    /// If the future is dropped, the script may or may not run.
    pub(super) async fn run_once<T: FromRedisValue>(
        &self,
        open: &OpenRedis,
        key: &str,
        script: &ScriptInvocation<'_>,
    ) -> RedisResult<T> {
        // The probe uses the same key, so that a cluster routes it to the same master. Otherwise a hanging
        // master would go unnoticed, and the client library would keep using it after a failover.
        //
        // The probe is a script, because a server that pauses writes also holds back scripts. A plain read
        // would succeed on a new connection, and make this one look dead.
        let probe = |mut redis: ServerConnection| async move {
            let mut status = LOCK_SCRIPT.key(key);
            match status.arg("status").arg("").invoke_async(&mut redis).await {
                Err(error) if error.redirect_node().is_some() => Ok(()),
                probed => probed,
            }
        };
        let mut redis = open.client.clone();
        self.shared
            .wait_for(open, script.invoke_async(&mut redis), probe)
            .await
    }

    /// Returns whether a redirect has shown that the keys are spread over several masters.
    pub(super) fn is_sharded(&self) -> bool {
        self.shared.connector.is_sharded()
    }

    pub(super) fn explain(&self, error: &RedisError) -> String {
        with_certificate_problem(error, self.certificates.as_deref())
    }

    /// Returns whether a request that failed with this error may succeed soon, perhaps on another server.
    /// After a redirect, this also makes later connections use all servers of the cluster.
    pub(super) fn is_temporary(&self, error: &RedisError) -> bool {
        use ServerErrorKind::{BusyLoading, ClusterDown, MasterDown, TryAgain};
        if error.redirect_node().is_some() {
            self.shared.connector.follow_redirects();
            return true;
        }
        let is_starting = matches!(
            error.kind(),
            ErrorKind::Server(BusyLoading | ClusterDown | MasterDown | TryAgain)
        );
        is_starting || is_of_replica(error) || error.is_connection_dropped()
    }
}

impl Connect for Connector {
    type Client = ServerConnection;
    type Error = RedisError;

    async fn connect(&self) -> RedisResult<ServerConnection> {
        self.find_and_connect().await
    }

    fn is_sharded(&self) -> bool {
        self.is_redirected()
    }

    fn needs_new_connection(error: &RedisError) -> bool {
        let is_elsewhere = is_of_replica(error) || error.redirect_node().is_some();
        error.is_unrecoverable_error() || error.is_timeout() || is_elsewhere
    }
}

/// Returns whether the error comes from a server that a failover has made a replica. Redis 6 wraps a script's
/// error in another error, so this also searches the text.
fn is_of_replica(error: &RedisError) -> bool {
    let text = error.detail().unwrap_or_default();
    error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly) || text.contains("-READONLY ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_replicas_are_recognised_inside_scripts() {
        const ERROR: &str = "READONLY You can't write against a read only replica.";
        for (answer, is_replica) in [
            (format!("-{ERROR} script: a9b, on @user_script:32."), true),
            // Redis 6.
            (
                format!(
                    "-ERR Error running script (call to f_a9b): @user_script:32: @user_script: 32: -{ERROR} "
                ),
                true,
            ),
            (
                "-LOADING Redis is loading the dataset in memory".to_owned(),
                false,
            ),
        ] {
            let answer = redis::parse_redis_value(format!("{answer}\r\n").as_bytes());
            let error = answer.and_then(redis::Value::extract_error).unwrap_err();
            assert_eq!(is_of_replica(&error), is_replica, "{error}");
        }
    }
}
