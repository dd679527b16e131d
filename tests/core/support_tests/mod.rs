//! Tests of the test support: servers keep their data over `kill -9`, the proxy breaks connections, and no
//! process outlives a test.

mod etcd;
mod postgres;
mod process_cleanup;
mod proxy;
mod redis;
mod zookeeper;
