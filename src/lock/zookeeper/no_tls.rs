//! Replaces `tls.rs` in builds without the feature `zookeeper-tls`.

use std::io;

use futures::future::BoxFuture;
use tokio::net::TcpStream;
use zookeeper_client::{Client, Connector, Error as ZkError};

use crate::lock::certificates::{CertificateFiles, Certificates};

#[derive(Debug)]
pub(super) enum ZookeeperTls {}

impl ZookeeperTls {
    pub(super) fn load(_: &CertificateFiles) -> Result<Self, String> {
        Err("this build of fencegate has no TLS for ZooKeeper: build it with --features zookeeper-tls".into())
    }

    pub(super) fn certificates(&self) -> &Certificates {
        match *self {}
    }

    pub(super) async fn connect_client(
        &self,
        _: Connector,
        _: &str,
    ) -> Result<(Client, BoxFuture<'static, ()>), ZkError> {
        match *self {}
    }

    pub(super) async fn connect(&self, _: &str, _: TcpStream) -> io::Result<TcpStream> {
        match *self {}
    }
}
