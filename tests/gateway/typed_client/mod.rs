//! The library's client of the gateway, also through networks that fail.

mod builder;
mod credentials;
mod gateways;
mod leases;
mod lost_responses;
mod requests;
mod rows;

use std::time::Duration;

use fencegate::{AcquireOptions, FenceName, RecordKey, client::Client};
use fencegate_gateway::store::Value;

/// Longer than any test takes.
const LONG_TTL: Duration = Duration::from_secs(300);

fn client(port: u16) -> Client {
    Client::new(&format!("http://127.0.0.1:{port}")).unwrap()
}

fn fence(name: &str) -> FenceName {
    name.parse().unwrap()
}

fn key(key: &str) -> RecordKey {
    key.parse().unwrap()
}

fn text(text: &str) -> Value {
    Value {
        bytes: text.into(),
        content_type: "text/plain".into(),
    }
}

/// Options of an acquisition that tries once.
fn once(ttl: Duration) -> AcquireOptions {
    AcquireOptions {
        ttl,
        ..AcquireOptions::default()
    }
}
