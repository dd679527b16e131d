//! Connecting to a ZooKeeper ensemble, with the present login and certificates.

use std::{fmt, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, pending},
};
use zookeeper_client::{Client, Error as ZkError};

use super::{
    tls::ZookeeperTls,
    url::{ZookeeperUrl, url_error},
};
use crate::{error::Error, lock::certificates::with_certificate_problem, net::server_url::UrlSource};

/// The minimum time for which a server may be silent before the client library switches to another one.
const MIN_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A session timeout above any likely limit. A server that is asked for it grants its own maximum.
const LONGEST_SESSION: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Debug)]
pub(super) struct SessionConnector {
    pub(super) address: ZookeeperUrl,
    source: UrlSource,
    /// `None`: connections are not encrypted.
    pub(super) tls: Option<ZookeeperTls>,
}

impl SessionConnector {
    /// Reads the certificates.
    pub(super) fn new(source: UrlSource) -> Result<Self, Error> {
        let address = ZookeeperUrl::parse(source.url())?;
        let tls = address.certificates.as_ref().map(ZookeeperTls::load).transpose();
        Ok(Self {
            tls: tls.map_err(|detail| url_error(&detail))?,
            address,
            source,
        })
    }

    pub(super) fn explain(&self, error: impl fmt::Display) -> String {
        with_certificate_problem(error, self.tls.as_ref().map(ZookeeperTls::certificates))
    }

    /// Returns the login that the URL's file has now.
    pub(super) fn login(&self) -> Option<Vec<u8>> {
        let current = ZookeeperUrl::parse(&self.source.reread()).ok();
        let login = &current.as_ref().unwrap_or(&self.address).login;
        login.as_deref().map(<[u8]>::to_vec)
    }

    /// Tries each entry of `servers` once, in random order. The list may repeat a server. Also returns a task
    /// without end, which rereads the certificate files while the session is disconnected.
    pub(super) async fn connect(
        &self,
        servers: &str,
        login: Option<&[u8]>,
        session_timeout: Duration,
    ) -> Result<(Client, BoxFuture<'static, ()>), ZkError> {
        let mut connector = Client::connector()
            .with_session_timeout(session_timeout)
            // The library may choose a silent server a second time, and the session has to outlast that.
            .with_connection_timeout((session_timeout * 2 / 5).max(MIN_CONNECTION_TIMEOUT))
            // Closing the session at exit would delete locks that another process can still adopt.
            .with_detached()
            .with_fail_eagerly();
        if let Some(login) = login {
            connector = connector.with_auth("digest", login);
        }
        match &self.tls {
            None => Ok((connector.connect(servers).await?, pending().boxed())),
            Some(tls) => tls.connect_client(connector, servers).await,
        }
    }

    /// Connects to any one of these servers, and returns the longest session that it allows.
    pub(super) async fn longest_session(&self, servers: &str) -> Result<Duration, ZkError> {
        let (client, _) = self
            .connect(servers, self.login().as_deref(), LONGEST_SESSION)
            .await?;
        Ok(client.session_timeout())
    }
}
