//! Connection to one Redis server, or to a cluster, which is opened again after it broke.
//!
//! All requests share it, so requests that are sent at the same time travel together. It is closed when an
//! answer does not arrive in time: the path to the server may be dead.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redis::{ErrorKind, FromRedisValue, RedisError, RedisResult, ScriptInvocation, ServerErrorKind};
use tokio::sync::Mutex;

use super::{
    connector::Connector, release_waiters::ReleaseWaiters, server_connection::ServerConnection,
    url::RedisServer,
};
use crate::{lock::certificates::Certificates, server_url::UrlSource};

/// How long connecting may take, which with sentinels needs several answers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Connection to one Redis server.
pub(super) struct RedisConnection {
    pub(super) server: RedisServer,
    pub(super) source: UrlSource,
    pub(super) certificates: Option<Arc<Certificates>>,
    pub(super) waiters: ReleaseWaiters,
    state: Mutex<ConnectionState>,
}

struct ConnectionState {
    connector: Connector,
    open: Option<Arc<OpenConnection>>,
}

/// A connection until it breaks. Requests on it reach the server in the order in which they are sent.
pub(super) struct OpenConnection {
    pub(super) redis: ServerConnection,
    is_broken: AtomicBool,
}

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
            state: Mutex::new(ConnectionState {
                connector,
                open: None,
            }),
        }
    }

    /// Returns the open connection, or opens one.
    ///
    /// # Cancel safety
    /// Yes.
    pub(super) async fn open(&self) -> RedisResult<Arc<OpenConnection>> {
        let open = async {
            let mut state = self.state.lock().await;
            if let Some(open) = state
                .open
                .as_ref()
                .filter(|open| !open.is_broken.load(Ordering::Relaxed))
            {
                return Ok(open.clone());
            }
            let open = Arc::new(OpenConnection {
                redis: state.connector.connect().await?,
                is_broken: AtomicBool::new(false),
            });
            state.open = Some(open.clone());
            Ok(open)
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, open).await {
            Ok(open) => open,
            Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        }
    }

    /// Runs a script that can safely run twice. If the connection broke, for example because the server was
    /// restarted, repeats it on a new one.
    ///
    /// # Cancel safety
    /// The script may or may not run.
    pub(super) async fn run<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>) -> RedisResult<T> {
        // The server of the second attempt may be another one, which redirects the request.
        for _ in 0..2 {
            match self.open().await?.run(script).await {
                Err(error) if self.is_temporary(&error).await => {}
                answer => return answer,
            }
        }
        self.open().await?.run(script).await
    }

    /// Returns whether a request that failed with this error may succeed soon, perhaps on another server.
    pub(super) async fn is_temporary(&self, error: &RedisError) -> bool {
        use ServerErrorKind::{BusyLoading, ClusterDown, MasterDown, TryAgain};
        if error.redirect_node().is_some() {
            self.state.lock().await.connector.follow_redirects();
            return true;
        }
        let is_starting = matches!(
            error.kind(),
            ErrorKind::Server(BusyLoading | ClusterDown | MasterDown | TryAgain)
        );
        is_starting || is_of_replica(error) || error.is_connection_dropped()
    }
}

impl OpenConnection {
    /// Runs a script on this connection.
    ///
    /// # Cancel safety
    /// The script may or may not run.
    pub(super) async fn run<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>) -> RedisResult<T> {
        let answer = script.invoke_async(&mut self.redis.clone()).await;
        // Also in a cluster: the client library would go on asking a master that hangs, and has been
        // replaced.
        if let Err(error) = &answer {
            let is_elsewhere = is_of_replica(error) || error.redirect_node().is_some();
            if error.is_unrecoverable_error() || error.is_timeout() || is_elsewhere {
                self.is_broken.store(true, Ordering::Relaxed);
            }
        }
        answer
    }
}

/// Returns whether the server is a replica since a failover. Redis 6 wraps the error of a script into another one.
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
