//! Tests of the test support: servers keep their data over `kill -9`, the proxy breaks connections, and no
//! process outlives a test.

#[cfg(feature = "etcd")]
mod etcd;
mod postgres;
mod process_cleanup;
mod proxy;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "zookeeper")]
mod zookeeper;
